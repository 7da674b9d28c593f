//! Maps a certificate to a name, a role and policy patterns.
//!
//! The role needs the word `quorate` in the certificate, so that one which a shared CA issued for another purpose,
//! say with `OU=admin`, grants nothing.

use std::fmt;
use std::str::FromStr;

use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use crate::caps;
use crate::error::is_control;

/// The start of an organizational unit that states a role.
pub(crate) const ROLE_UNIT_PREFIX: &str = "quorate-";
const URI_SCHEME: &str = "quorate:";
const ROLE_URI_PREFIX: &str = "quorate:role:";
pub(crate) const POLICY_URI_PREFIX: &str = "quorate:policy:";

/// The set of calls that a principal may make.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Role {
    /// Checks, peeks, refunds, reserves and settles.
    Client,
    /// Reads status, policies and usage.
    Viewer,
    /// Also changes policies and overrides, and resets keys.
    Operator,
    /// Also manages nodes, backups and tokens.
    Admin,
    /// Is a node of the cluster. Only a certificate can have this role.
    Node,
    /// Assigns plans, sets overrides and reads usage. Only a token can have this role.
    Billing,
    /// Takes backups. Only a token can have this role.
    Backup,
}

impl Role {
    /// The roles of certificates.
    pub const ALL: [Role; 5] = [Role::Client, Role::Viewer, Role::Operator, Role::Admin, Role::Node];
    /// The roles of the certificates of services and people.
    pub const CALLERS: [Role; 4] = [Role::Client, Role::Viewer, Role::Operator, Role::Admin];
    /// The roles of tokens.
    pub const TOKENS: &[Role] = &[Role::Client, Role::Billing, Role::Viewer, Role::Operator, Role::Admin, Role::Backup];

    /// Returns the role's name in lowercase.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Client => "client",
            Role::Viewer => "viewer",
            Role::Operator => "operator",
            Role::Admin => "admin",
            Role::Node => "node",
            Role::Billing => "billing",
            Role::Backup => "backup",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The error of parsing a text that names no [`Role`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown role {0:?}; use client, viewer, operator or admin")]
pub struct UnknownRole(String);

impl FromStr for Role {
    type Err = UnknownRole;

    fn from_str(text: &str) -> Result<Role, UnknownRole> {
        let role = Role::ALL.into_iter().find(|role| role.as_str().eq_ignore_ascii_case(text));
        role.ok_or_else(|| UnknownRole(text.chars().take(caps::NAME_BYTES).collect()))
    }
}

/// The principal that a certificate stands for.
///
/// | field | taken from |
/// |---|---|
/// | `name` | the subject's common name, or else the first DNS name |
/// | `role` | the subject's `OU=quorate-ROLE`, or the URI `quorate:role:ROLE` among the alternative names |
/// | `policies` | one URI `quorate:policy:PATTERN` each |
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Identity {
    /// The name. It has no control characters.
    pub name: String,
    /// The role.
    pub role: Role,
    /// The patterns of the policies that the principal is limited to. If there are none, it may use all.
    pub policies: Vec<String>,
    /// The time at which the certificate expires.
    pub not_after: i64,
}

/// The reason why a certificate stands for no principal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// The certificate cannot be parsed.
    #[error("the certificate is not valid X.509; issue a new one")]
    Malformed,
    /// The certificate has no usable name.
    #[error("the certificate has no printable name of at most {} bytes; set its common name (CN)", caps::NAME_BYTES)]
    NoName,
    /// The certificate states no role.
    #[error(
        "the certificate states no role; add OU=quorate-ROLE to its subject, where ROLE is node, client, viewer, \
         operator or admin"
    )]
    NoRole,
    /// The certificate states these two roles.
    #[error("the certificate states both the roles {0} and {1}; keep one")]
    TwoRoles(Role, Role),
    /// A URI has the scheme `quorate` and no known meaning. It is not ignored, because it may be meant to restrict.
    #[error("the certificate has the unknown URI {0:?}; write quorate:role:ROLE or quorate:policy:PATTERN")]
    UnknownUri(String),
    /// A policy pattern is malformed, or there are too many.
    #[error(
        "the certificate's policy patterns are invalid; use at most {}, each of 1 to {} ASCII characters without \
         spaces or commas",
        caps::PATTERNS,
        caps::PATTERN_BYTES
    )]
    InvalidPatterns,
    /// The certificate has policy patterns and this role, which they cannot restrict.
    #[error(
        "policy patterns restrict only the roles client, viewer and operator, not {0}; remove them, or change the role"
    )]
    PatternsWithRole(Role),
}

impl Identity {
    /// Creates an identity that has no policy patterns and never expires.
    pub fn new(name: impl Into<String>, role: Role) -> Identity {
        Identity { name: name.into(), role, policies: Vec::new(), not_after: i64::MAX }
    }

    /// Reads the identity in a DER-encoded certificate. It does not verify the certificate.
    ///
    /// # Errors
    /// Fails if the certificate does not state a name and exactly one role.
    pub fn from_certificate(der: &[u8]) -> Result<Identity, IdentityError> {
        Identity::of(&x509_parser::parse_x509_certificate(der).map_err(|_| IdentityError::Malformed)?.1)
    }

    pub(crate) fn of(certificate: &X509Certificate<'_>) -> Result<Identity, IdentityError> {
        let subject = certificate.subject();
        let units = subject.iter_organizational_unit().filter_map(|unit| unit.as_str().ok());
        let mut roles: Vec<Role> = units.filter_map(|unit| unit.strip_prefix(ROLE_UNIT_PREFIX)?.parse().ok()).collect();
        let mut name = subject.iter_common_name().find_map(|name| name.as_str().ok());
        let mut policies = Vec::new();
        let alternatives = certificate.subject_alternative_name().map_err(|_| IdentityError::Malformed)?;
        for alternative in alternatives.iter().flat_map(|names| &names.value.general_names) {
            match *alternative {
                GeneralName::DNSName(host) => name = name.or(Some(host)),
                GeneralName::URI(uri) if uri.to_ascii_lowercase().starts_with(URI_SCHEME) => {
                    let role = uri.strip_prefix(ROLE_URI_PREFIX).and_then(|role| role.parse().ok());
                    match (role, uri.strip_prefix(POLICY_URI_PREFIX)) {
                        (Some(role), _) => roles.push(role),
                        (_, Some(pattern)) => policies.push(pattern.to_owned()),
                        _ => return Err(IdentityError::UnknownUri(uri.chars().take(caps::NAME_BYTES).collect())),
                    }
                }
                _ => {}
            }
        }
        let role = *roles.first().ok_or(IdentityError::NoRole)?;
        if let Some(other) = roles.into_iter().find(|other| *other != role) {
            return Err(IdentityError::TwoRoles(role, other));
        }
        validate_patterns(role, &policies)?;
        let is_usable = |name: &&str| (1..=caps::NAME_BYTES).contains(&name.len()) && !name.chars().any(is_control);
        let name = name.filter(is_usable).ok_or(IdentityError::NoName)?.to_owned();
        Ok(Identity { name, role, policies, not_after: certificate.validity().not_after.timestamp() })
    }
}

pub(crate) fn validate_patterns(role: Role, patterns: &[String]) -> Result<(), IdentityError> {
    let is_valid = |pattern: &String| {
        (1..=caps::PATTERN_BYTES).contains(&pattern.len())
            && pattern.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',')
    };
    if !patterns.is_empty() && matches!(role, Role::Admin | Role::Node) {
        Err(IdentityError::PatternsWithRole(role))
    } else if patterns.len() > caps::PATTERNS || !patterns.iter().all(is_valid) {
        Err(IdentityError::InvalidPatterns)
    } else {
        Ok(())
    }
}
