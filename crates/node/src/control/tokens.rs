//! The cluster's bearer tokens: their rights, and the hashes of their secrets.
//!
//! Token IDs only increase. A node can therefore tell a revoked token, whose ID is at most the last one, from a token
//! that it has not received yet.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use quorate_core::Stamp;
use quorate_proto::v1::{self, TokenRole};

use super::refusal::ControlRefusal;
use super::version::Feature;
use crate::caps;

/// A bearer token, without its secret.
#[derive(Clone, PartialEq)]
#[non_exhaustive]
pub struct Token {
    /// The token's name, rights and lifetime.
    pub info: v1::TokenInfo,
    /// The SHA-256 hash of the token's secret.
    pub(crate) hash: [u8; 32],
}

impl Eq for Token {}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").field("info", &self.info).finish_non_exhaustive()
    }
}

impl Token {
    /// Returns whether the token has expired at `now`.
    pub(crate) fn is_expired(&self, now: Stamp) -> bool {
        self.info.expires_us != 0 && now.0 >= self.info.expires_us
    }

    /// Returns whether a revocation names this token.
    pub(crate) fn is_named_by(&self, request: &v1::TokenRevokeRequest) -> bool {
        self.info.name == request.name && (request.id == 0 || request.id == self.info.id)
    }

    /// Returns the newest feature that the token uses.
    pub(crate) fn feature(&self) -> Feature {
        if self.info.role() == TokenRole::Backup {
            return Feature::BACKUP_TOKENS;
        }
        if self.info.may_reset {
            return Feature::CLIENT_RESETS;
        }
        if self.info.role() == TokenRole::Billing {
            return Feature::PLANS;
        }
        let is_of_team = matches!(self.info.role(), TokenRole::Viewer | TokenRole::Operator);
        if is_of_team && !self.info.policies.is_empty() { Feature::TEAMS } else { Feature::TOKENS }
    }

    /// Checks the name, the role and the patterns.
    pub(crate) fn validate(&self) -> Result<(), ControlRefusal> {
        let invalid = |problem: String| Err(ControlRefusal::Invalid(format!("{problem}; no token was created")));
        let info = &self.info;
        if !is_made_of(&info.name, "-_.@", caps::TOKEN_NAME_BYTES) {
            let max = caps::TOKEN_NAME_BYTES;
            return invalid(format!("a token's name must be 1 to {max} letters, digits, `-`, `_`, `.` or `@`"));
        }
        if info.role() == TokenRole::Unspecified {
            return invalid(
                "a token needs one of the roles client, billing, backup, viewer, operator and admin".into(),
            );
        }
        if info.role() != TokenRole::Client && info.may_give_back {
            return invalid("only the client role takes the permission to give units back".into());
        }
        if info.role() != TokenRole::Client && info.may_reset {
            return invalid("only the client role takes the permission to reset keys".into());
        }
        if info.role() == TokenRole::Admin && !info.policies.is_empty() {
            return invalid(
                "policy patterns cannot limit an admin, who can create tokens; use the role operator".into(),
            );
        }
        if info.role() == TokenRole::Backup && !info.policies.is_empty() {
            return invalid("policy patterns cannot limit the role backup, because a backup holds all policies".into());
        }
        if info.policies.len() > caps::TOKEN_PATTERNS {
            return invalid(format!("a token has at most {} policy patterns", caps::TOKEN_PATTERNS));
        }
        let max = quorate_core::caps::POLICY_NAME_BYTES;
        let punctuation = format!("{}*?", quorate_core::caps::POLICY_NAME_PUNCTUATION);
        match info.policies.iter().find(|pattern| !is_made_of(pattern, &punctuation, max)) {
            Some(pattern) => invalid(format!(
                "the policy pattern {} must be 1 to {max} letters, digits, any of - _ . /, or the wildcards * and ?",
                shown(pattern)
            )),
            None => Ok(()),
        }
    }

    pub(super) fn to_wire(&self) -> v1::StoredToken {
        v1::StoredToken { info: Some(self.info.clone()), hash: self.hash.to_vec().into() }
    }

    pub(super) fn from_wire(wire: v1::StoredToken) -> Result<Token, &'static str> {
        let hash = wire.hash.as_ref().try_into().map_err(|_| "a token's hash is not 32 bytes long")?;
        Ok(Token { info: wire.info.unwrap_or_default(), hash })
    }
}

fn is_made_of(text: &str, punctuation: &str, max_bytes: usize) -> bool {
    (1..=max_bytes).contains(&text.len()) && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

/// Truncates and escapes untrusted text for use in a message.
fn shown(text: &str) -> String {
    format!("{:?}", text.chars().take(caps::TOKEN_NAME_BYTES).collect::<String>())
}

/// All tokens of a cluster. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tokens {
    by_id: Arc<BTreeMap<u64, Token>>,
    last_id: u64,
}

impl Tokens {
    /// Rebuilds the table from stored tokens.
    pub(super) fn restore(stored: Vec<v1::StoredToken>, last_id: u64) -> Result<Tokens, &'static str> {
        let tokens = stored.into_iter().map(|wire| Token::from_wire(wire).map(|token| (token.info.id, token)));
        let by_id: BTreeMap<u64, Token> = tokens.collect::<Result<_, _>>()?;
        if by_id.keys().any(|id| *id > last_id) {
            return Err("a token has an ID above the last assigned token ID");
        }
        Ok(Tokens { by_id: Arc::new(by_id), last_id })
    }

    /// Returns the token with the given ID, even if it has expired.
    pub(crate) fn get(&self, id: u64) -> Option<&Token> {
        self.by_id.get(&id)
    }

    /// Returns all tokens, oldest first.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &Token> {
        self.by_id.values()
    }

    /// Returns the most recently assigned ID.
    pub(crate) fn last_id(&self) -> u64 {
        self.last_id
    }

    /// Adds a token and returns its ID. Adding the same token again returns the same ID. The token replaces expired
    /// ones of its name, and all expired ones if the table is full.
    pub(super) fn create(&mut self, mut token: Token, rotate: bool) -> Result<u64, ControlRefusal> {
        token.validate()?;
        if let Some(same) = self.iter().find(|other| other.hash == token.hash) {
            return Ok(same.info.id);
        }
        let (name, now) = (token.info.name.clone(), Stamp(token.info.created_us));
        let valid = || self.iter().filter(|other| !other.is_expired(now));
        if !rotate && valid().any(|other| other.info.name == name) {
            return Err(ControlRefusal::Conflict(format!(
                "a token named {name:?} already exists; choose another name, revoke it, or add a second one with \
                 --rotate"
            )));
        }
        let Some(id) = self.last_id.checked_add(1).filter(|_| valid().count() < caps::TOKENS) else {
            let max = caps::TOKENS;
            return Err(ControlRefusal::Conflict(format!("a cluster has at most {max} tokens; revoke some first")));
        };
        let is_full = self.by_id.len() >= caps::TOKENS;
        let tokens = Arc::make_mut(&mut self.by_id);
        tokens.retain(|_, other| !(other.is_expired(now) && (is_full || other.info.name == name)));
        (token.info.id, self.last_id) = (id, id);
        tokens.insert(id, token);
        Ok(id)
    }

    /// Removes the tokens that `request` names.
    pub(super) fn revoke(&mut self, request: &v1::TokenRevokeRequest) -> Result<(), ControlRefusal> {
        if !self.iter().any(|token| token.is_named_by(request)) {
            let id = if request.id == 0 { String::new() } else { format!(" with ID {}", request.id) };
            let name = shown(&request.name);
            return Err(ControlRefusal::NotFound(format!(
                "no token{id} is named {name}; list the tokens to see their names"
            )));
        }
        Arc::make_mut(&mut self.by_id).retain(|_, token| !token.is_named_by(request));
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a client token that is created at time 10, and whose hash derives from `seed`.
    pub(crate) fn token(name: &str, seed: u16, expires_us: i64) -> Token {
        let role = TokenRole::Client.into();
        let info = v1::TokenInfo { name: name.into(), role, created_us: 10, expires_us, ..Default::default() };
        let mut hash = [0; 32];
        hash[..2].copy_from_slice(&seed.to_le_bytes());
        Token { info, hash }
    }

    fn ids(tokens: &Tokens) -> Vec<u64> {
        tokens.iter().map(|token| token.info.id).collect()
    }

    #[test]
    fn name_is_unique_unless_the_token_is_rotated_or_expired() {
        let mut tokens = Tokens::default();
        assert_eq!(tokens.create(token("a", 1, 0), false), Ok(1));
        assert_eq!(tokens.create(token("a", 1, 0), false), Ok(1), "a retry must get the same ID");
        assert!(matches!(tokens.create(token("a", 2, 0), false), Err(ControlRefusal::Conflict(_))));
        assert_eq!(tokens.create(token("a", 2, 0), true), Ok(2));
        assert_eq!(tokens.create(token("b", 3, 10), false), Ok(3));
        assert_eq!(tokens.create(token("b", 4, 0), false), Ok(4));
        assert_eq!(ids(&tokens), [1, 2, 4]);
    }

    #[test]
    fn revocation_takes_one_token_or_all_of_a_name() {
        let mut tokens = Tokens::default();
        for (seed, name) in (1..).zip(["a", "a", "a", "b"]) {
            tokens.create(token(name, seed, 0), true).unwrap();
        }
        let request = |name: &str, id| v1::TokenRevokeRequest { name: name.into(), id };
        assert!(matches!(tokens.revoke(&request("a", 4)), Err(ControlRefusal::NotFound(_))));
        tokens.revoke(&request("a", 2)).unwrap();
        assert_eq!(ids(&tokens), [1, 3, 4]);
        tokens.revoke(&request("a", 0)).unwrap();
        tokens.revoke(&request("b", 0)).unwrap();
        assert_eq!(tokens.create(token("a", 9, 0), false), Ok(5), "IDs must not be reused");
    }

    #[test]
    fn full_table_makes_room_only_by_dropping_expired_tokens() {
        let mut tokens = Tokens::default();
        for seed in 0..caps::TOKENS as u16 {
            tokens.create(token(&format!("t{seed}"), seed, if seed == 0 { 5 } else { 0 }), false).unwrap();
        }
        tokens.create(token("fits", u16::MAX, 0), false).unwrap();
        assert!(matches!(tokens.create(token("more", u16::MAX - 1, 0), false), Err(ControlRefusal::Conflict(_))));
        assert_eq!((tokens.iter().len(), tokens.get(1)), (caps::TOKENS, None));
    }

    #[test]
    fn patterns_need_version_4_unless_the_token_is_a_clients() {
        for (role, version) in [(TokenRole::Client, 3), (TokenRole::Viewer, 4), (TokenRole::Operator, 4)] {
            let mut token = token("a", 1, 0);
            token.info.role = role.into();
            assert_eq!(token.feature().version(), 3);
            token.info.policies = vec!["a-*".into()];
            assert_eq!((token.validate(), token.feature().version()), (Ok(()), version));
        }
    }

    #[test]
    fn permission_to_reset_needs_version_4() {
        let mut token = token("a", 1, 0);
        token.info.may_reset = true;
        assert_eq!((token.validate(), token.feature().version()), (Ok(()), 4));
    }

    #[test]
    fn invalid_tokens_are_rejected() {
        let changes: [fn(&mut v1::TokenInfo); 9] = [
            |info| info.name.clear(),
            |info| info.name = "a\nb".into(),
            |info| info.name = "a".repeat(caps::TOKEN_NAME_BYTES + 1),
            |info| info.role = 9,
            |info| info.policies = vec!["a b".into()],
            |info| info.policies = vec!["a".into(); caps::TOKEN_PATTERNS + 1],
            |info| (info.role, info.policies) = (TokenRole::Admin.into(), vec!["a".into()]),
            |info| (info.role, info.may_give_back) = (TokenRole::Viewer.into(), true),
            |info| (info.role, info.may_reset) = (TokenRole::Viewer.into(), true),
        ];
        for change in changes {
            let mut bad = token("a", 1, 0);
            change(&mut bad.info);
            assert!(matches!(bad.validate(), Err(ControlRefusal::Invalid(_))), "{bad:?}");
        }
    }
}
