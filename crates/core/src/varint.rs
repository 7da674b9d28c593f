//! Writers of little-endian base-128 varints, shared by the codec and the in-memory form of sliding logs.

/// Appends `value` as an unsigned varint.
pub(crate) fn put_uint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends `value` as a zigzag-encoded varint.
pub(crate) fn put_int(out: &mut Vec<u8>, value: i64) {
    put_uint(out, (value << 1) as u64 ^ (value >> 63) as u64);
}

/// Appends `value` as a zigzag-encoded varint of up to 128 bits.
pub(crate) fn put_wide_int(out: &mut Vec<u8>, value: i128) {
    let mut raw = (value << 1) as u128 ^ (value >> 127) as u128;
    while raw >= 0x80 {
        out.push(raw as u8 | 0x80);
        raw >>= 7;
    }
    out.push(raw as u8);
}
