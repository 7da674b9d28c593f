//! The cluster's revoked certificates, by the fingerprints of their keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_proto::v1::RevokedCertificate;
use quorate_tls::KeyFingerprint;

use super::refusal::ControlRefusal;
use crate::caps;

/// All revocations of a cluster. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Revocations(Arc<BTreeMap<KeyFingerprint, RevokedCertificate>>);

/// Checks a record's fingerprint and name, and returns the fingerprint.
pub(crate) fn validate(record: &RevokedCertificate) -> Result<KeyFingerprint, ControlRefusal> {
    let invalid = |problem: String| ControlRefusal::Invalid(format!("{problem}; nothing was revoked"));
    if record.name.len() > caps::CERTIFICATE_NAME_BYTES {
        return Err(invalid(format!("a certificate's name has at most {} bytes", caps::CERTIFICATE_NAME_BYTES)));
    }
    KeyFingerprint::from_bytes(&record.fingerprint)
        .ok_or_else(|| invalid(format!("the fingerprint has {} bytes, not 32", record.fingerprint.len())))
}

impl Revocations {
    /// Rebuilds the table from stored records.
    pub(super) fn restore(stored: Vec<RevokedCertificate>) -> Result<Revocations, &'static str> {
        let count = stored.len();
        let valid = stored.into_iter().filter_map(|record| Some((validate(&record).ok()?, record)));
        let records: BTreeMap<_, _> = valid.collect();
        if records.len() < count {
            return Err("a revoked certificate is invalid, or is stored twice");
        }
        Ok(Revocations(Arc::new(records)))
    }

    /// Returns the revocation of `key`, if there is one.
    pub(crate) fn get(&self, key: &KeyFingerprint) -> Option<&RevokedCertificate> {
        self.0.get(key)
    }

    /// Returns all revocations, in no useful order.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &RevokedCertificate> {
        self.0.values()
    }

    /// Adds a revocation, and returns whether it is new. A full table first drops the certificates that have expired.
    /// It keeps them until then, because a CA may have renewed a certificate with the same key.
    pub(super) fn add(&mut self, record: RevokedCertificate) -> Result<bool, ControlRefusal> {
        let key = validate(&record)?;
        if self.0.contains_key(&key) {
            return Ok(false);
        }
        let is_needed = |old: &RevokedCertificate| old.expires_us == 0 || old.expires_us > record.revoked_us;
        let has_space = self.iter().filter(|old| is_needed(old)).count() < caps::REVOKED_CERTIFICATES;
        let Some(id) = self.iter().map(|old| old.id).max().unwrap_or(0).checked_add(1).filter(|_| has_space) else {
            return Err(ControlRefusal::Conflict(format!(
                "a cluster has at most {} revoked certificates; nothing was revoked: rotate the CA instead",
                caps::REVOKED_CERTIFICATES
            )));
        };
        let records = Arc::make_mut(&mut self.0);
        if records.len() >= caps::REVOKED_CERTIFICATES {
            records.retain(|_, old| is_needed(old));
        }
        records.insert(key, RevokedCertificate { id, ..record });
        Ok(true)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a revocation at time 10, whose fingerprint derives from `seed`.
    pub(crate) fn revoked(seed: u16, expires_us: i64) -> RevokedCertificate {
        let fingerprint = seed.to_le_bytes().repeat(16).into();
        RevokedCertificate { fingerprint, name: "ann".into(), expires_us, revoked_us: 10, ..Default::default() }
    }

    #[test]
    fn full_table_makes_room_only_by_dropping_expired_certificates() {
        let mut table = Revocations::default();
        for seed in 0..caps::REVOKED_CERTIFICATES as u16 {
            assert_eq!(table.add(revoked(seed, [5, 11].get(usize::from(seed)).copied().unwrap_or(0))), Ok(true));
        }
        assert_eq!(table.add(revoked(0, 0)), Ok(false), "an expired certificate stays while there is space");
        assert_eq!(table.add(revoked(u16::MAX, 0)), Ok(true));
        assert!(matches!(table.add(revoked(0, 0)), Err(ControlRefusal::Conflict(_))));
        assert_eq!(table.iter().map(|record| record.id).min(), Some(2));
        assert_eq!(table.iter().len(), caps::REVOKED_CERTIFICATES);
    }

    #[test]
    fn invalid_records_are_neither_added_nor_restored() {
        let short = RevokedCertificate { fingerprint: vec![1; 31].into(), ..revoked(1, 0) };
        let long_name = RevokedCertificate { name: "a".repeat(caps::CERTIFICATE_NAME_BYTES + 1), ..revoked(1, 0) };
        for bad in [short, long_name] {
            assert!(matches!(Revocations::default().add(bad.clone()), Err(ControlRefusal::Invalid(_))));
            assert!(Revocations::restore(vec![bad]).is_err());
        }
        assert!(Revocations::restore(vec![revoked(1, 0), revoked(1, 0)]).is_err());
    }
}
