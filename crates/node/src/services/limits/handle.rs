//! Seals grants into the text of a handle, and opens it again.
//!
//! ```text
//!  base64url( tag: 16 bytes │ contents XOR keystream )   tag = MAC(cluster ID, contents), keystream = MAC(tag, block)
//! ```
//!
//! This is the SIV construction, so a repeat of a call returns the same text. The contents are encrypted because they
//! hold table hashes, with which a caller could search for colliding keys. The cluster ID keeps a handle from
//! refunding, in a restored cluster, a charge that the backup does not have.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use prost::Message as _;
use quorate_core::Stamp;
use quorate_proto::v1::handle_contents::Kind;
use quorate_proto::{HANDLE_BYTES, trailers, v1};
use subtle::ConstantTimeEq as _;
use tonic::Status;

use crate::auth::secret::sign;
use crate::control::ControlState;
use crate::services::forward::errors::refused;

const TAG_BYTES: usize = 16;
const OWNER_BYTES: usize = 16;

/// The reason why a handle is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum HandleError {
    #[error("invalid handle: it is empty; send the text of the handle that came with the grant")]
    Empty,
    #[error("invalid handle: it has {0} bytes, and no handle has more than {HANDLE_BYTES}")]
    TooLong(usize),
    #[error("invalid handle: it is truncated or changed, or this cluster did not issue it; send its text unchanged")]
    NotIssued,
    #[error("invalid handle: it was issued to another principal; use the credentials that got it")]
    Foreign,
    #[error("invalid handle: {}", usage(*.0))]
    WrongKind(Kind),
    #[error("the handle expired at {}; nothing was changed", quorate_tls::format_time(.0.0 / 1_000_000))]
    Expired(Stamp),
}

fn usage(kind: Kind) -> &'static str {
    match kind {
        Kind::Check => "it belongs to a check, which can only be refunded",
        Kind::Reservation => "it belongs to a reservation, which can only be settled or refunded",
        Kind::Permit => "it belongs to a permit, which can only be renewed or released",
        Kind::Unspecified => "this node does not know its kind; upgrade the node",
    }
}

impl From<HandleError> for Status {
    fn from(error: HandleError) -> Status {
        let is_expired = matches!(error, HandleError::Expired(_));
        refused(if is_expired { trailers::HANDLE_EXPIRED } else { trailers::INVALID_HANDLE }, error.to_string())
    }
}

/// Returns the time from which a handle is refused.
pub(super) fn expiry(contents: &v1::HandleContents) -> Stamp {
    Stamp(contents.issued_us.saturating_add(contents.lifetime_us))
}

/// Returns the time from which the shard of `grant` refuses its correction. A settlement would do nothing from then on.
pub(super) fn expiry_of(contents: &v1::HandleContents, grant: &v1::Grant) -> Stamp {
    if quorate_core::planted!(HandleOutlivesPart) {
        return expiry(contents);
    }
    match (contents.kind(), grant.receipt) {
        (Kind::Reservation, Some(receipt)) => Stamp(receipt.stamp_us.saturating_add(contents.lifetime_us)),
        _ => expiry(contents),
    }
}

/// Returns the handle with which `principal` can correct the grants in `contents`.
pub(super) fn seal(state: &ControlState, principal: &str, contents: v1::HandleContents) -> v1::Handle {
    let contents = v1::HandleContents { owner: owner(state, principal), ..contents };
    let mut body = contents.encode_to_vec();
    let tag = tag(state, &body);
    apply_keystream(state, &tag, &mut body);
    v1::Handle { text: URL_SAFE_NO_PAD.encode([tag, body].concat()), expires_us: expiry(&contents).0 }
}

/// Returns the contents of a handle that is genuine, belongs to `principal`, and is of one of `kinds`.
pub(super) fn open(
    state: &ControlState,
    principal: &str,
    text: &str,
    kinds: &[Kind],
) -> Result<v1::HandleContents, HandleError> {
    let mut bytes = match text.len() {
        0 => return Err(HandleError::Empty),
        1..=HANDLE_BYTES => URL_SAFE_NO_PAD.decode(text).map_err(|_| HandleError::NotIssued)?,
        length => return Err(HandleError::TooLong(length)),
    };
    let (presented, body) = bytes.split_at_mut_checked(TAG_BYTES).ok_or(HandleError::NotIssued)?;
    apply_keystream(state, presented, body);
    if !bool::from(tag(state, body).ct_eq(presented)) {
        return Err(HandleError::NotIssued);
    }
    match v1::HandleContents::decode(&*body).map_err(|_| HandleError::NotIssued)? {
        contents if contents.owner != owner(state, principal) => Err(HandleError::Foreign),
        contents if !kinds.contains(&contents.kind()) => Err(HandleError::WrongKind(contents.kind())),
        contents => Ok(contents),
    }
}

fn owner(state: &ControlState, principal: &str) -> Bytes {
    Bytes::copy_from_slice(&sign(state, "handle owner", principal.as_bytes())[..OWNER_BYTES])
}

fn tag(state: &ControlState, body: &[u8]) -> Vec<u8> {
    sign(state, "handle", &[&state.cluster_id[..], body].concat())[..TAG_BYTES].to_vec()
}

fn apply_keystream(state: &ControlState, tag: &[u8], body: &mut [u8]) {
    for (number, block) in (0_u32..).zip(body.chunks_mut(32)) {
        let pad = sign(state, "handle keystream", &[tag, &number.to_be_bytes()].concat());
        block.iter_mut().zip(pad).for_each(|(byte, pad)| *byte ^= pad);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::state::tests::sample_state;

    const TABLE_HASH: u64 = 0x0123_4567_89ab_cdef;

    /// Returns the largest contents: 16 leaky buckets on 16 shards.
    fn contents() -> v1::HandleContents {
        let (big, bigger) = (u32::MAX, u64::MAX);
        let receipt = v1::Receipt { shard: big, term: bigger, index: bigger, place: big, stamp_us: i64::MAX };
        let mark = Bytes::from_static(&[7; 16]);
        let charge = v1::HashedCharge {
            kept: 0,
            policy: big,
            ring_hash: 1,
            table_hash: TABLE_HASH,
            cost: bigger,
            mark,
            index: 15,
            caller_limit: Some(bigger),
        };
        let grants = vec![v1::Grant { receipt: Some(receipt), charges: vec![charge] }; 16];
        let listed = vec![v1::ListedLimit { cost: bigger, fixed: true, decided: Some(15) }; 16];
        v1::HandleContents {
            kind: Kind::Check.into(),
            issued_us: 100,
            lifetime_us: 50,
            grants,
            listed,
            ..Default::default()
        }
    }

    fn open_check(state: &ControlState, text: &str) -> Result<v1::HandleContents, HandleError> {
        open(state, "token:a", text, &[Kind::Check])
    }

    #[test]
    fn largest_handle_is_url_safe_and_hides_its_contents() {
        let state = sample_state();
        let handle = seal(&state, "token:a", contents());
        assert_eq!((handle.expires_us, open_check(&state, &handle.text).unwrap().grants), (150, contents().grants));
        assert!(handle.text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)));
        let bytes = URL_SAFE_NO_PAD.decode(&handle.text).unwrap();
        assert!(!bytes.windows(8).any(|window| window == TABLE_HASH.to_le_bytes()));
    }

    #[test]
    fn any_change_or_truncation_invalidates_a_handle() {
        let state = sample_state();
        let text =
            seal(&state, "token:a", v1::HandleContents { grants: Vec::new(), listed: Vec::new(), ..contents() }).text;
        for at in 0..text.len() {
            let mut changed = text.clone();
            changed.replace_range(at..=at, if &text[at..=at] == "A" { "B" } else { "A" });
            assert_eq!(open_check(&state, &changed), Err(HandleError::NotIssued), "character {at}");
            assert_eq!(open_check(&state, &text[..at.max(1)]), Err(HandleError::NotIssued), "{at} characters");
        }
        assert_eq!(open_check(&state, &format!("{text}é")), Err(HandleError::NotIssued));
        assert_eq!(open_check(&state, ""), Err(HandleError::Empty));
        assert_eq!(open_check(&state, &"A".repeat(4097)), Err(HandleError::TooLong(4097)));
    }

    #[test]
    fn handle_is_bound_to_its_cluster_principal_and_kind() {
        let (state, mut restored) = (sample_state(), sample_state());
        restored.cluster_id = [9; 16];
        let text = seal(&state, "token:a", contents()).text;
        assert_eq!(open_check(&restored, &text), Err(HandleError::NotIssued));
        assert_eq!(open(&state, "cert:a", &text, &[Kind::Check]), Err(HandleError::Foreign));
        assert_eq!(open(&state, "token:a", &text, &[Kind::Permit]), Err(HandleError::WrongKind(Kind::Check)));
    }
}
