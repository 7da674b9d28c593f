//! Names from release 0.1.0 in `real`.

renamed! {
    super::real::acquire_lock as hold;
    super::real::lock_holder as holder;
}
