//! Names from release 0.1.0.

renamed! {
    super::available_bytes as of_machine;
    super::default_state_bytes as usual;
    super::lacks_headroom as is_short;
}
