//! The encoding of a backup file's frames.

pub(crate) const MAGIC: &[u8; 8] = b"QBACKUP\0";
pub(crate) const VERSION: u32 = 1;
pub(crate) const FRAME_HEADER_BYTES: usize = 16;
/// Maximum payload of a frame, in bytes. Longer data is split across frames.
pub(crate) const MAX_PAYLOAD_BYTES: usize = 1 << 20;

pub(crate) const HEAD: u32 = 1;
pub(crate) const GROUP: u32 = 2;
pub(crate) const DATA: u32 = 3;
pub(crate) const END: u32 = 4;

/// Encodes the header of the frame that carries `payload`.
pub(crate) fn frame_header(kind: u32, number: u32, payload: &[u8]) -> [u8; FRAME_HEADER_BYTES] {
    let length = payload.len() as u32;
    let mut head = [0; FRAME_HEADER_BYTES];
    head[..4].copy_from_slice(&length.to_le_bytes());
    head[4..8].copy_from_slice(&kind.to_le_bytes());
    head[8..12].copy_from_slice(&number.to_le_bytes());
    let crc = checksum(&head, payload);
    head[12..].copy_from_slice(&crc.to_le_bytes());
    head
}

/// Returns the CRC-32 of a frame's length, kind, number and payload.
pub(crate) fn checksum(head: &[u8; FRAME_HEADER_BYTES], payload: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&head[..12]);
    crc.update(payload);
    crc.finalize()
}
