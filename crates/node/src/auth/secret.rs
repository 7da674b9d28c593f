//! The text of a bearer token, and its verification against the control state.
//!
//! ```text
//!  qrt_ + base64url( secret: 28 random bytes │ cluster: 4 │ ID: 8 │ tag: 8 )
//! ```
//!
//! Only the secret proves anything: the cluster stores its hash. The rest decides, without asking another node, what a
//! token that is not in the table is. The tag, a MAC under a cluster secret, shows that it was really issued. If this
//! cluster issued it, and with an ID that this node has not seen, the node is behind. Otherwise the token was revoked,
//! or was lost when the cluster was restored from a backup.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use crate::control::{ControlState, Token};
use crate::random::Random;

/// Marks the text as a Quorate token, for people and for secret scanners.
const PREFIX: &str = "qrt_";
const SECRET_BYTES: usize = 28;
const ID_AT: usize = SECRET_BYTES + 4;
const TAG_AT: usize = ID_AT + 8;
const TOKEN_BYTES: usize = TAG_AT + 8;

/// Returns a MAC of `message` that only the cluster's nodes can compute. Each `purpose` has an independent key.
pub(crate) fn sign(state: &ControlState, purpose: &str, message: &[u8]) -> [u8; 32] {
    let mac = Hmac::<Sha256>::new_from_slice(&state.table_secret().0).expect("HMAC accepts a key of any length");
    mac.chain_update(purpose).chain_update([0]).chain_update(message).finalize().into_bytes().into()
}

/// The random part of a new token.
pub(crate) struct Secret([u8; SECRET_BYTES]);

impl Secret {
    pub(crate) fn generate(random: &dyn Random) -> Secret {
        let mut secret = [0; SECRET_BYTES];
        random.fill(&mut secret);
        Secret(secret)
    }

    /// Returns the hash that the cluster stores. The secret is random, so a slow hash would add nothing.
    pub(crate) fn hash(&self) -> [u8; 32] {
        Sha256::digest(self.0).into()
    }

    /// Returns the token's text, once the cluster has assigned it an ID.
    pub(crate) fn into_token(self, state: &ControlState, id: u64) -> String {
        let mut bytes = [&self.0[..], &state.cluster_id[..ID_AT - SECRET_BYTES], &id.to_be_bytes()].concat();
        let tag = sign(state, "token", &bytes);
        bytes.extend_from_slice(&tag[..TOKEN_BYTES - TAG_AT]);
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

/// A token that a caller has presented, and that has the right form.
pub(super) struct Presented([u8; TOKEN_BYTES]);

/// The result of looking up a presented token.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Lookup<'a> {
    /// The token is in the table. It may have expired.
    Found(&'a Token),
    /// The token was issued after the state that this node has.
    NotReceived,
    /// The token was issued with this ID, but is no longer in the table.
    Revoked(u64),
    /// The token was never issued.
    Unknown,
}

impl Presented {
    /// Parses a token's text. The work does not depend on its length.
    pub(super) fn parse(text: &[u8]) -> Option<Presented> {
        let encoded = text.strip_prefix(PREFIX.as_bytes()).filter(|encoded| encoded.len() == TOKEN_BYTES / 3 * 4)?;
        URL_SAFE_NO_PAD.decode(encoded).ok()?.try_into().ok().map(Presented)
    }

    /// Looks the token up. Secrets are compared in constant time.
    pub(super) fn look_up<'a>(&self, state: &'a ControlState) -> Lookup<'a> {
        let (signed, tag) = self.0.split_at(TAG_AT);
        if !bool::from(sign(state, "token", signed)[..tag.len()].ct_eq(tag)) {
            return Lookup::Unknown;
        }
        let id = signed[ID_AT..].iter().fold(0, |id, byte| id << 8 | u64::from(*byte));
        let hash: [u8; 32] = Sha256::digest(&signed[..SECRET_BYTES]).into();
        let is_from_this_cluster = state.cluster_id.starts_with(&signed[SECRET_BYTES..ID_AT]);
        match state.tokens.get(id) {
            Some(token) if bool::from(token.hash.ct_eq(&hash)) => Lookup::Found(token),
            _ if is_from_this_cluster && id > state.tokens.last_id() => Lookup::NotReceived,
            _ => Lookup::Revoked(id),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use quorate_proto::v1;

    use super::*;
    use crate::control::state::tests::sample_state;
    use crate::control::tokens::tests::token;
    use crate::control::{ControlAnswer, ControlCommand};
    use crate::random::SeededRandom;

    /// Adds a token with the rights in `info` to `state`, and returns its text.
    pub(crate) fn issue(state: &mut ControlState, info: v1::TokenInfo) -> String {
        let secret =
            Secret::generate(&SeededRandom::new(state.tokens.last_id() ^ u64::from(state.cluster_id[0]) << 32));
        let token = Token { info, hash: secret.hash() };
        let ControlAnswer::Token(id) = state.apply(ControlCommand::CreateToken { token, rotate: true }) else {
            panic!("the token should be valid");
        };
        secret.into_token(state, id)
    }

    fn look_up<'a>(text: &str, state: &'a ControlState) -> Option<Lookup<'a>> {
        Presented::parse(text.as_bytes()).map(|presented| presented.look_up(state))
    }

    #[test]
    fn token_is_told_apart_before_its_creation_and_after_its_revocation() {
        let (before, mut state) = (sample_state(), sample_state());
        let text = issue(&mut state, token("a", 0, 0).info);
        assert_eq!(look_up(&text, &before), Some(Lookup::NotReceived));
        assert_eq!(look_up(&text, &state), state.tokens.get(1).map(Lookup::Found));
        let stored = state.encode();
        let secret = Presented::parse(text.as_bytes()).unwrap().0;
        assert!(!stored.windows(8).any(|bytes| bytes == &secret[..8] || bytes == &text.as_bytes()[4..12]));
        state.apply(ControlCommand::RevokeTokens(v1::TokenRevokeRequest { name: "a".into(), id: 0 }));
        assert_eq!(look_up(&text, &state), Some(Lookup::Revoked(1)));
    }

    #[test]
    fn any_changed_character_invalidates_a_token() {
        let mut state = sample_state();
        let text = issue(&mut state, token("a", 0, 0).info);
        for at in 0..text.len() {
            let mut changed = text.clone();
            changed.replace_range(at..=at, if &text[at..=at] == "A" { "B" } else { "A" });
            assert!(matches!(look_up(&changed, &state), None | Some(Lookup::Unknown)), "character {at}");
        }
        assert_eq!((look_up(&text[..text.len() - 1], &state), look_up(&format!("{text}A"), &state)), (None, None));
    }

    #[test]
    fn restored_cluster_accepts_only_the_tokens_in_its_backup() {
        let mut state = sample_state();
        let kept = issue(&mut state, token("kept", 0, 0).info);
        let mut restored = state.clone();
        restored.cluster_id = [9; 16];
        let lost = issue(&mut state, token("lost", 0, 0).info);
        assert!(matches!(look_up(&kept, &restored), Some(Lookup::Found(_))));
        assert_eq!(look_up(&lost, &restored), Some(Lookup::Revoked(2)));
        issue(&mut restored, token("same-id", 0, 0).info);
        assert_eq!(look_up(&lost, &restored), Some(Lookup::Revoked(2)));
    }
}
