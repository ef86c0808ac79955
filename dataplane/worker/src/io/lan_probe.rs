//! Tests this node's end of the service LAN. While the control plane doubts it, the lead sends ARP
//! requests and neighbour solicitations to gateways, other nodes and the clients received last, in
//! the node's own name. Only an answer to such a question counts: it proves both directions. In
//! normal operation nothing is asked. `controlplane/src/member/lan.rs` acts on the result.

use arrayvec::ArrayVec;
use engine::addr::Addr;
use replication::LanAnswers;

use super::port::MOST_ASKED;

/// Time between two questions while no answer comes, for as long as that is news.
const HASTY_US: u64 = 10_000;
const HASTE_US: u64 = 1_000_000;
/// The same while answers come, or after none has come for that long: a LAN may be in doubt for days.
const CALM_US: u64 = 100_000;

/// What was asked, and what came of it.
#[derive(Debug, Default)]
pub(crate) struct LanProbe {
    /// Who was asked last.
    asked: ArrayVec<Addr, MOST_ASKED>,
    asked_us: u64,
    next_us: u64,
    /// Who answered last.
    answered_by: Option<Addr>,
    unanswered_since_us: Option<u64>,
}

impl LanProbe {
    /// Notes that `neighbours` are asked now, or one alone of them that has just answered; says whether it is that one.
    pub fn ask(&mut self, now_us: u64, neighbours: &ArrayVec<Addr, MOST_ASKED>) -> bool {
        let proven = self.answered_by.filter(|_| self.unanswered_since_us.is_none());
        let proven = proven.filter(|by| neighbours.contains(by));
        self.asked = proven.map_or_else(|| neighbours.clone(), |by| ArrayVec::from_iter([by]));
        self.asked_us = now_us;
        let since_us = self.unanswered_since_us.unwrap_or(now_us);
        self.unanswered_since_us = (!self.asked.is_empty()).then_some(since_us);
        let hasty = now_us.saturating_sub(since_us) < HASTE_US;
        self.next_us = now_us + if hasty { HASTY_US } else { CALM_US };
        proven.is_some()
    }

    /// An answer from somebody who was not asked proves nothing.
    pub fn answered(&mut self, by: Addr) {
        if self.asked.contains(&by) {
            self.answered_by = Some(by);
            self.unanswered_since_us = None;
            self.next_us = self.asked_us + CALM_US;
        }
    }

    /// Who was asked last.
    pub fn asked(&self) -> &[Addr] {
        &self.asked
    }

    pub fn report(&self) -> LanAnswers {
        LanAnswers {
            neighbours: self.asked.len() as u8,
            answered: self.answered_by.is_some(),
            unanswered_since_us: self.unanswered_since_us,
        }
    }

    /// When the next question is due, in microseconds.
    pub fn next_deadline_us(&self) -> u64 {
        self.next_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GATEWAY: Addr = Addr::from_ipv4_octets([10, 77, 0, 254]);
    const CLIENT: Addr = Addr::from_ipv4_octets([10, 77, 0, 9]);

    fn both() -> ArrayVec<Addr, MOST_ASKED> {
        ArrayVec::from_iter([GATEWAY, CLIENT])
    }

    #[test]
    fn question_is_repeated_in_haste_for_a_while_and_then_calmly() {
        let mut probe = LanProbe::default();
        let times: Vec<u64> = (0..110)
            .map(|_| {
                let at_us = probe.next_deadline_us();
                probe.ask(at_us, &both());
                assert_eq!(probe.asked[..], [GATEWAY, CLIENT]);
                at_us
            })
            .collect();
        assert_eq!(times[..3], [0, 10_000, 20_000]);
        assert_eq!(times[108] - times[107], 100_000);
        let unanswered_since_us = Some(0);
        let expected = LanAnswers { neighbours: 2, answered: false, unanswered_since_us };
        assert_eq!(probe.report(), expected);
    }

    #[test]
    fn who_answered_is_asked_alone_until_it_does_not() {
        let mut probe = LanProbe::default();
        probe.ask(7_000, &both());
        probe.answered(CLIENT);
        assert_eq!(probe.next_deadline_us(), 107_000);
        assert_eq!(probe.report().unanswered_since_us, None);
        assert!(probe.ask(107_000, &both()));
        assert_eq!(probe.asked[..], [CLIENT]);
        assert!(!probe.ask(117_000, &both()));
        assert_eq!(probe.asked[..], [GATEWAY, CLIENT]);
        let unanswered_since_us = Some(107_000);
        let expected = LanAnswers { neighbours: 2, answered: true, unanswered_since_us };
        assert_eq!(probe.report(), expected);
    }

    #[test]
    fn answer_of_somebody_who_was_not_asked_proves_nothing() {
        let mut probe = LanProbe::default();
        probe.ask(0, &ArrayVec::from_iter([GATEWAY]));
        probe.answered(CLIENT);
        assert_eq!(probe.report().unanswered_since_us, Some(0));
        let nobody = LanProbe::default();
        let mut nobody = LanProbe { answered_by: Some(CLIENT), ..nobody };
        nobody.ask(0, &ArrayVec::new());
        assert_eq!(nobody.report().unanswered_since_us, None);
    }
}
