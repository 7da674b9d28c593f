//! The encoding of a backup file's frames.

pub(crate) const MAGIC: &[u8; 8] = b"QBACKUP\0";
pub(crate) const VERSION: u32 = 1;
pub(crate) const FRAME_HEADER_BYTES: usize = 16;
/// Maximum payload of a frame, in bytes. Longer data is split across frames.
pub(crate) const MAX_PAYLOAD_BYTES: usize = 1 << 20;
/// Payload of the end frame, in bytes: the number of groups.
pub(crate) const END_PAYLOAD_BYTES: usize = 4;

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

/// Returns whether the last bytes of `bytes` are an intact end frame.
pub(crate) fn ends_with_end_frame(bytes: &[u8]) -> bool {
    let Some((rest, payload)) = bytes.split_last_chunk::<END_PAYLOAD_BYTES>() else { return false };
    let Some(head) = rest.last_chunk::<FRAME_HEADER_BYTES>() else { return false };
    let number = u32::from_le_bytes([head[8], head[9], head[10], head[11]]);
    *head == frame_header(END, number, payload)
}
