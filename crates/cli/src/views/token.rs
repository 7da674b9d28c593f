//! The output of `quorate token`.

use std::collections::BTreeSet;

use quorate_client::admin::TokenInfo;
use quorate_core::text::escape;
use serde::Serialize;

use crate::human::to_the_second;
use crate::output::{View, columns};

/// A token, without its secret.
#[derive(Debug, Default, Serialize)]
pub(crate) struct TokenView {
    id: u64,
    name: String,
    role: &'static str,
    policies: Vec<String>,
    may_give_back: bool,
    may_reset: bool,
    created_us: i64,
    created_by: String,
    expires_us: Option<i64>,
    expired: bool,
}

impl From<TokenInfo> for TokenView {
    fn from(info: TokenInfo) -> Self {
        TokenView {
            id: info.id,
            name: info.name,
            role: info.role.map_or("unknown", |role| role.as_str()),
            policies: info.policies,
            may_give_back: info.may_give_back,
            may_reset: info.may_reset,
            created_us: info.created.0,
            created_by: info.created_by,
            expires_us: info.expires.map(|at| at.0),
            expired: info.expired,
        }
    }
}

impl TokenView {
    fn row(&self) -> [String; 7] {
        let rights = [Some(self.role), self.may_give_back.then_some("gives back"), self.may_reset.then_some("resets")];
        [
            self.id.to_string(),
            self.name.clone(),
            rights.into_iter().flatten().collect::<Vec<_>>().join(", "),
            if self.policies.is_empty() { "all".into() } else { self.policies.join(" ") },
            to_the_second(self.created_us),
            self.created_by.clone(),
            match self.expires_us {
                None => "never".into(),
                Some(at) if self.expired => format!("{} (expired)", to_the_second(at)),
                Some(at) => to_the_second(at),
            },
        ]
    }
}

/// A new token. As text it is the secret alone, so that a script can capture it.
#[derive(Serialize)]
pub(crate) struct CreatedView {
    pub(crate) token: String,
    #[serde(flatten)]
    pub(crate) info: TokenView,
}

impl CreatedView {
    /// Describes the token, without its secret.
    pub(crate) fn summary(&self) -> String {
        let TokenView { id, name, role, expires_us, .. } = &self.info;
        let expiry = expires_us.map(|at| format!(", expires {}", to_the_second(at))).unwrap_or_default();
        format!("created token {name} (ID {id}, role {role}{expiry}); store it now: it cannot be shown again")
    }

    /// Returns a warning if the token differs from the newest of the `existing` ones that has its name.
    pub(crate) fn rotation_warning(&self, existing: impl Iterator<Item = TokenView>) -> Option<String> {
        let new = &self.info;
        let old = existing.filter(|old| old.name == new.name).max_by_key(|old| old.id)?;
        let flags = [
            (old.role != new.role, "--role"),
            (BTreeSet::from_iter(&old.policies) != BTreeSet::from_iter(&new.policies), "--policy"),
            (old.may_give_back != new.may_give_back, "--allow-give-back"),
            (old.may_reset != new.may_reset, "--allow-reset"),
            (old.expires_us.is_some() && new.expires_us.is_none(), "--expires"),
        ];
        let flags: Vec<&str> = flags.into_iter().filter_map(|(differs, flag)| differs.then_some(flag)).collect();
        (!flags.is_empty()).then(|| {
            format!(
                "quorate: warning: the new token differs from ID {} in {}; if that is a mistake, run: quorate token \
                 revoke {} --id {}",
                old.id,
                flags.join(", "),
                new.name,
                new.id
            )
        })
    }
}

impl View for CreatedView {
    fn table(&self) -> String {
        format!("{}\n", self.token)
    }
}

/// All tokens.
#[derive(Debug, Serialize)]
pub(crate) struct TokensView {
    pub(crate) tokens: Vec<TokenView>,
}

impl View for TokensView {
    fn table(&self) -> String {
        let header = ["ID", "NAME", "ROLE", "POLICIES", "CREATED", "BY", "EXPIRES"];
        columns(header, &["ID"], self.tokens.iter().map(TokenView::row).collect())
    }
}

/// The result of a revocation.
#[derive(Debug, Serialize)]
pub(crate) struct RevokedView {
    pub(crate) name: String,
    pub(crate) revoked: Vec<TokenView>,
}

impl View for RevokedView {
    fn table(&self) -> String {
        let ids: String = self.revoked.iter().map(|token| format!(", ID {}", token.id)).collect();
        format!("revoked token {}{ids}\n", escape::line(&self.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_that_changes_the_rights_is_warned_of() {
        let plain = |id, name: &str| TokenView { id, name: name.into(), role: "client", ..TokenView::default() };
        let limited = |id, name| TokenView { policies: vec!["shop-*".into()], expires_us: Some(1), ..plain(id, name) };
        let warning = |info, existing: Vec<TokenView>| {
            CreatedView { token: String::new(), info }.rotation_warning(existing.into_iter())
        };
        assert_eq!(warning(limited(4, "shop"), vec![plain(1, "shop"), limited(2, "shop"), plain(3, "ci")]), None);
        assert_eq!(
            warning(TokenView { role: "admin", ..plain(4, "shop") }, vec![limited(2, "shop")]).unwrap(),
            "quorate: warning: the new token differs from ID 2 in --role, --policy, --expires; if that is a mistake, \
             run: quorate token revoke shop --id 4"
        );
    }

    #[test]
    fn list_shows_rights_and_expiry() {
        let by = || "cert:admin".to_owned();
        let plain = TokenView { id: 1, name: "ci".into(), role: "operator", created_by: by(), ..TokenView::default() };
        let limited = TokenView {
            id: 12,
            name: "shop".into(),
            role: "client",
            policies: vec!["shop-*".into(), "login".into()],
            may_give_back: true,
            may_reset: true,
            created_us: 1_500_000,
            created_by: by(),
            expires_us: Some(60_000_001),
            expired: true,
        };
        assert_eq!(
            TokensView { tokens: vec![plain, limited] }.table(),
            "\
ID  NAME  ROLE                        POLICIES      CREATED                  BY          EXPIRES
 1  ci    operator                    all           1970-01-01 00:00:00 UTC  cert:admin  never
12  shop  client, gives back, resets  shop-* login  1970-01-01 00:00:01 UTC  cert:admin  1970-01-01 00:01:00 UTC (expired)
"
        );
    }
}
