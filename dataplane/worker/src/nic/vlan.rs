//! VLAN tags (IEEE 802.1Q), for frames without headroom.

use super::Frame;

/// The tag follows the two MAC addresses.
const TAG_AT: usize = 12;
pub const TAG_LEN: usize = 4;

/// Returns the VLAN ID of a tagged frame.
#[inline]
#[must_use]
pub fn id_of(frame: &[u8]) -> Option<u16> {
    match *frame.first_chunk::<{ TAG_AT + TAG_LEN }>()? {
        [.., 0x81, 0x00, high, low] => Some(u16::from_be_bytes([high & 0x0f, low])),
        _ => None,
    }
}

pub(super) fn insert(frame: &mut impl Frame, vlan: u16) -> bool {
    let len = frame.bytes().len();
    if len < TAG_AT || frame.grow(TAG_LEN).is_none() {
        return false;
    }

    let [high, low] = vlan.to_be_bytes();
    let bytes = frame.bytes_mut();
    bytes.copy_within(TAG_AT..len, TAG_AT + TAG_LEN);
    bytes[TAG_AT..][..TAG_LEN].copy_from_slice(&[0x81, 0x00, high, low]);
    true
}

/// Removes the frame's tag if it has the ID `vlan`.
#[inline]
pub(crate) fn strip(frame: &mut impl Frame, vlan: u16) {
    if id_of(frame.bytes()) == Some(vlan) {
        let len = frame.bytes().len();
        frame.bytes_mut().copy_within(TAG_AT + TAG_LEN.., TAG_AT);
        frame.truncate(len - TAG_LEN);
    }
}
