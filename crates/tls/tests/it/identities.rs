//! The mapping from a certificate's fields to an identity.

use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, SanType};

use quorate_tls::{Identity, IdentityError, Role};

fn identity(name: &str, unit: &str, uris: &[&str]) -> Result<(String, Role, Vec<String>), IdentityError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
    params.subject_alt_names = uris.iter().map(|uri| SanType::URI((*uri).try_into().unwrap())).collect();
    let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
    Identity::from_certificate(certificate.der()).map(|identity| (identity.name, identity.role, identity.policies))
}

#[test]
fn role_comes_from_the_unit_or_a_uri() {
    for role in Role::ALL {
        let expected = Ok(("a".to_owned(), role, vec![]));
        assert_eq!(identity("a", &format!("quorate-{role}"), &["spiffe://example/a"]), expected);
        assert_eq!(identity("a", "infra", &[&format!("quorate:role:{role}")]), expected);
    }
    let restricted = identity("a", "quorate-client", &["quorate:policy:shop-*", "quorate:policy:login"]);
    assert_eq!(restricted.unwrap().2, ["shop-*", "login"]);
}

#[test]
fn unclear_certificates_grant_nothing() {
    let typo = "quorate:policies:shop-*";
    for (name, unit, uris, expected) in [
        ("a", "admin", &[][..], IdentityError::NoRole),
        ("a", "quorate-root", &[], IdentityError::NoRole),
        ("a", "quorate-client", &["quorate:role:admin"], IdentityError::TwoRoles(Role::Client, Role::Admin)),
        ("a", "quorate-client", &[typo], IdentityError::UnknownUri(typo.into())),
        ("a", "quorate-client", &["quorate:policy:"], IdentityError::InvalidPatterns),
        ("a", "quorate-admin", &["quorate:policy:x"], IdentityError::PatternsWithRole(Role::Admin)),
        ("a\nb", "quorate-admin", &[], IdentityError::NoName),
    ] {
        assert_eq!(identity(name, unit, uris), Err(expected));
    }
    assert_eq!(Identity::from_certificate(b"junk"), Err(IdentityError::Malformed));
}
