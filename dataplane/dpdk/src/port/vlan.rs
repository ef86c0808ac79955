//! VLAN tags (IEEE 802.1Q), which the queues insert on transmit and strip on receive.

use crate::mbuf::Mbuf;

/// Length of the two MAC addresses that precede the tag.
const ADDRESSES_LEN: usize = 12;
const TAG_LEN: usize = 4;
const TPID: [u8; 2] = [0x81, 0x00];

/// Removes the tag of `vlan`, regardless of its priority. Returns `false` and leaves the frame unchanged if it does not
/// have that tag.
#[inline]
pub fn strip(frame: &mut Mbuf, vlan: u16) -> bool {
    let data = frame.data_mut();
    let Some([.., tpid_0, tpid_1, high, low]) = data.first_chunk::<{ ADDRESSES_LEN + TAG_LEN }>()
    else {
        return false;
    };
    if [*tpid_0, *tpid_1] != TPID || u16::from_be_bytes([high & 0x0f, *low]) != vlan {
        return false;
    }
    data.copy_within(..ADDRESSES_LEN, TAG_LEN);
    frame.adjust_l2_len(-(TAG_LEN as i8));
    frame.trim_front(TAG_LEN)
}

/// Returns whether [`insert`] would succeed.
#[inline]
pub(super) fn can_insert(frame: &Mbuf) -> bool {
    frame.len() >= ADDRESSES_LEN && frame.headroom() >= TAG_LEN
}

/// Inserts the tag of `vlan` with priority 0. Returns `false` and leaves the frame unchanged if it has no headroom or
/// is shorter than two MAC addresses.
#[inline]
pub fn insert(frame: &mut Mbuf, vlan: u16) -> bool {
    if frame.len() < ADDRESSES_LEN || frame.prepend(TAG_LEN).is_none() {
        return false;
    }
    let data = frame.data_mut();
    data.copy_within(TAG_LEN..TAG_LEN + ADDRESSES_LEN, 0);
    data[ADDRESSES_LEN..][..2].copy_from_slice(&TPID);
    data[ADDRESSES_LEN + 2..][..2].copy_from_slice(&vlan.to_be_bytes());
    frame.adjust_l2_len(TAG_LEN as i8);
    true
}

#[cfg(test)]
mod tests {
    use std::mem::ManuallyDrop;
    use std::ptr::NonNull;

    use dpdk_sys as sys;

    use super::*;
    use crate::TxChecksum;

    const HEADROOM: u16 = 128;

    /// Runs `work` on a frame that holds `bytes`, and returns the resulting bytes and DPDK's `tx_offload` field.
    fn change(bytes: &[u8], headroom: u16, work: impl FnOnce(&mut Mbuf)) -> (Vec<u8>, u64) {
        let mut buffer = vec![0; usize::from(headroom) + bytes.len()];
        buffer[usize::from(headroom)..].copy_from_slice(bytes);
        let mut raw = Box::new(sys::rte_mbuf::default());
        raw.buf_addr = buffer.as_mut_ptr().cast();
        raw.buf_len = buffer.len() as u16;
        raw.data_off = headroom;
        raw.data_len = bytes.len() as u16;
        raw.pkt_len = bytes.len() as u32;
        let raw = NonNull::from(Box::leak(raw));
        // SAFETY: the buffer has no other owner, and `ManuallyDrop` keeps it from being returned to a pool.
        let mut frame = ManuallyDrop::new(unsafe { Mbuf::from_raw(raw) });
        work(&mut frame);
        let data = frame.data().to_vec();
        // SAFETY: `raw` came from a `Box`, and `frame` is no longer used. Every bit pattern is a valid integer.
        (data, unsafe { Box::from_raw(raw.as_ptr()).tx_offload })
    }

    fn untagged() -> Vec<u8> {
        (0..12).chain([0x08, 0x00, 0x45, 1, 2, 3]).collect()
    }

    fn tagged(control: u8, vlan: u8) -> Vec<u8> {
        [&untagged()[..12], &[0x81, 0, control, vlan], &untagged()[12..]].concat()
    }

    #[test]
    fn tag_is_stripped_regardless_of_priority() {
        for priority in [0, 0xe0, 0x10] {
            let (bytes, _) =
                change(&tagged(priority | 1, 44), HEADROOM, |frame| assert!(strip(frame, 300)));
            assert_eq!(bytes, untagged());
        }
    }

    #[test]
    fn untagged_and_foreign_vlan_frames_are_unchanged() {
        for frame in [tagged(0, 121), tagged(1, 120), tagged(0, 0), untagged(), vec![0x81; 15]] {
            let (bytes, _) = change(&frame, HEADROOM, |frame| assert!(!strip(frame, 120)));
            assert_eq!(bytes, frame);
        }
    }

    #[test]
    fn tag_is_inserted_between_addresses_and_ethertype() {
        let (bytes, _) = change(&untagged(), HEADROOM, |frame| assert!(insert(frame, 0x0fa0)));
        assert_eq!(bytes, tagged(0x0f, 0xa0));
    }

    #[test]
    fn frame_without_headroom_or_addresses_is_not_tagged() {
        for (frame, headroom) in [(untagged(), 3), (vec![7; 11], HEADROOM)] {
            let (bytes, _) = change(&frame, headroom, |frame| assert!(!insert(frame, 120)));
            assert_eq!(bytes, frame);
        }
    }

    #[test]
    fn checksum_offsets_account_for_the_tag() {
        let (l2, l3) = (14, 20 << 7);
        let work = TxChecksum { l2_len: 14, l3_len: 20, tcp: true, ..Default::default() };
        let tag = |frame: &mut Mbuf| {
            frame.request_tx_checksum(work);
            assert!(insert(frame, 120));
        };
        assert_eq!(change(&untagged(), HEADROOM, tag).1, l3 | (l2 + 4));
        let tag_and_strip = |frame: &mut Mbuf| {
            tag(frame);
            assert!(strip(frame, 120));
        };
        assert_eq!(change(&untagged(), HEADROOM, tag_and_strip), (untagged(), l3 | l2));
        assert_eq!(change(&untagged(), HEADROOM, |frame| assert!(insert(frame, 120))).1, 0);
    }
}
