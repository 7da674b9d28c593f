//! Keeps `crates/proto/src/generated` equal to the output of this package's build script.
//!
//! That code is checked in, so that users of the client build no protobuf compiler. This package does not depend on
//! `quorate-proto`, so it also works while that crate does not compile.

#[test]
fn generated_code_is_current() {
    use std::fs;
    use std::path::Path;

    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../crates/proto/src/generated");
    for name in ["descriptors.bin", "quorate.v1.rs", "rpc.rs", "shapes.rs"] {
        let generated = fs::read(Path::new(env!("OUT_DIR")).join(name)).unwrap();
        let path = directory.join(name);
        if !fs::read(&path).is_ok_and(|stored| stored == generated) {
            assert!(std::env::var_os("QUORATE_BLESS").is_some(), "{name} is outdated; run `just proto`");
            fs::write(path, generated).unwrap();
        }
    }
}
