//! Adds and deletes filters for the packets that an interface receives (tc-bpf(8), tc-u32(8), tc-mirred(8)).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use netlink_packet_core::NLM_F_ACK;
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::tc::{
    TcAction, TcActionAttribute, TcActionMirror, TcActionMirrorOption, TcActionOption,
    TcActionType, TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption, TcFilterU32,
    TcFilterU32Option, TcHandle, TcMessage, TcMirror, TcMirrorActionType, TcOption, TcU32Key,
    TcU32Selector, TcU32SelectorFlags,
};

use super::{CREATE, change, dump, request};

/// Filters without an explicit priority count down from 49152, so other programs see and can drop packets first.
const PRIORITY: u32 = 65_000;
const REDIRECT_PRIORITY: u32 = PRIORITY - 1;

fn discipline(interface: u32) -> TcMessage {
    let mut message = TcMessage::with_index(interface.cast_signed());
    (message.header.handle, message.header.parent) =
        (TcHandle { major: u16::MAX, minor: 0 }, TcHandle::CLSACT);
    message.attributes.push(TcAttribute::Kind("clsact".into()));
    message
}

fn filters(interface: u32, direction: u16) -> TcMessage {
    let mut message = TcMessage::with_index(interface.cast_signed());
    message.header.parent = TcHandle { major: u16::MAX, minor: direction };
    message
}

fn filter(interface: u32, handle: u32) -> TcMessage {
    let mut message = filters(interface, TcHandle::MIN_INGRESS);
    message.header.handle = handle.into();
    message.header.info = PRIORITY << 16 | u32::from((libc::ETH_P_ALL as u16).to_be());
    message.attributes.push(TcAttribute::Kind(TcFilterBpf::KIND.into()));
    message
}

/// Adds a queueing discipline to which filters can be attached. Returns false if the interface has one already.
pub fn add_discipline(interface: u32) -> io::Result<bool> {
    match request(Message::NewQueueDiscipline(discipline(interface)), CREATE) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        result => result.map(|_| true),
    }
}

pub fn delete_unused_discipline(interface: u32) -> io::Result<()> {
    for direction in [TcHandle::MIN_INGRESS, TcHandle::MIN_EGRESS] {
        if !dump(Message::GetTrafficFilter(filters(interface, direction)))?.is_empty() {
            return Ok(());
        }
    }
    delete(Message::DelQueueDiscipline(discipline(interface)))
}

pub fn add_filter(
    interface: u32,
    handle: u32,
    name: &str,
    program: BorrowedFd<'_>,
) -> io::Result<()> {
    let options = [
        TcFilterBpfOption::ProgFd(program.as_raw_fd().cast_unsigned()),
        TcFilterBpfOption::ProgName(name.into()),
        TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
    ];
    let mut message = filter(interface, handle);
    message.attributes.push(TcAttribute::Options(options.map(TcOption::Bpf).into()));
    change(Message::NewTrafficFilter(message), CREATE, libc::EEXIST)
}

pub fn delete_filter(interface: u32, handle: u32) -> io::Result<()> {
    delete(Message::DelTrafficFilter(filter(interface, handle)))
}

fn redirects(interface: u32) -> TcMessage {
    let mut message = filters(interface, TcHandle::MIN_INGRESS);
    message.header.info = REDIRECT_PRIORITY << 16 | u32::from((libc::ETH_P_ALL as u16).to_be());
    message
}

/// Returns a number that changes if any of the filters from [`set_redirects`] are deleted.
pub fn count_redirects(interface: u32) -> io::Result<usize> {
    Ok(dump(Message::GetTrafficFilter(redirects(interface)))?.len())
}

/// Makes the frames with each source address arrive on another interface or, without one, skip the later filters.
pub fn set_redirects(
    interface: u32,
    all: impl Iterator<Item = ([u8; 6], Option<u32>)>,
) -> io::Result<()> {
    add_discipline(interface)?;
    delete(Message::DelTrafficFilter(redirects(interface)))?;
    for ([a, b, c, d, e, f], target) in all {
        let mut selector = TcU32Selector::default();
        // The offsets are relative to the IP header.
        for (offset, mask, value) in
            [(-8, [0xff; 4], [a, b, c, d]), (-4, [0xff, 0xff, 0, 0], [e, f, 0, 0])]
        {
            let mut key = TcU32Key::default();
            (key.off, key.mask, key.val) =
                (offset, u32::from_be_bytes(mask), u32::from_be_bytes(value));
            selector.keys.push(key);
        }
        (selector.flags, selector.nkeys) =
            (TcU32SelectorFlags::Terminal, selector.keys.len() as u8);
        let redirect = target.map(|target| {
            let (mut mirror, mut action) = (TcMirror::default(), TcAction::default());
            (mirror.generic.action, mirror.eaction, mirror.ifindex) =
                (TcActionType::Stolen, TcMirrorActionType::IngressRedir, target);
            action.attributes = vec![
                TcActionAttribute::Kind(TcActionMirror::KIND.into()),
                TcActionAttribute::Options(vec![TcActionOption::Mirror(
                    TcActionMirrorOption::Parms(mirror),
                )]),
            ];
            TcFilterU32Option::Action(vec![action])
        });
        let options = [TcFilterU32Option::Selector(selector)].into_iter().chain(redirect);
        let mut message = redirects(interface);
        message.attributes = vec![
            TcAttribute::Kind(TcFilterU32::KIND.into()),
            TcAttribute::Options(options.map(TcOption::U32).collect()),
        ];
        request(Message::NewTrafficFilter(message), CREATE)?;
    }
    Ok(())
}

/// Deletes an object. The error code for a missing one depends on whether its parent and its interface exist.
fn delete(message: Message) -> io::Result<()> {
    request(message, NLM_F_ACK).map(drop).or_else(|error| match error.raw_os_error() {
        Some(libc::ENOENT | libc::EINVAL | libc::ENODEV) => Ok(()),
        _ => Err(error),
    })
}
