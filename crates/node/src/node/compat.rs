//! Names from release 0.1.0.

renamed! {
    super::Environment as Parts;
    super::MemberFile as Record;
}
