//! The transitions between a relay's modes. Only they create or free a journal or a mirror.
//!
//! ```text
//!          <-- StartReplay --         -- StartStandby -->
//!   Replay                     Plain                      Standby --(PassMirror: to the standby's leg)
//!          --- EndReplay --->         <-- EndStandby ----
//! ```

use super::Replays;
use super::standby::Mirror;
use crate::buffer::Pool;
use crate::connections::Slots;
use crate::service::relay::Mode;
use crate::settings::Replay;

pub(super) enum Transition {
    StartReplay(Replay),
    /// Has no effect in other modes.
    EndReplay,
    StartStandby(Mirror),
    /// Frees a mirror that was taken from the table for processing.
    EndStandby(Mirror),
    /// The client has ended while its standby was behind, so this leg becomes the owner of the mirror.
    PassMirror(u32),
}

impl Transition {
    /// Changes the mode of the leg `owner`. The caller must have selected the service's memory account in `blocks`.
    pub fn apply(self, owner: u32, slots: &mut Slots, tables: &mut Replays, blocks: &mut Pool) {
        let Some((_, relay)) = slots.leg(owner) else { return };
        match self {
            Transition::StartReplay(protocol) => {
                relay.mode = Mode::Replay;
                tables.begin(owner, protocol);
            }
            Transition::EndReplay if relay.mode != Mode::Replay => {}
            Transition::EndReplay => {
                relay.mode = Mode::Plain;
                tables.release(owner, blocks);
            }
            Transition::StartStandby(mirror) => {
                relay.mode = Mode::Standby;
                tables.standbys.put_mirror(owner, mirror);
            }
            Transition::EndStandby(mirror) => {
                relay.mode = Mode::Plain;
                mirror.release(blocks);
            }
            Transition::PassMirror(heir) => {
                relay.mode = Mode::Plain;
                slots.leg(heir).into_iter().for_each(|(_, heir)| heir.mode = Mode::Standby);
            }
        }
    }
}

impl Replays {
    /// Returns the mode that the tables imply for a leg, or `None` if they contradict each other.
    pub(in crate::relay) fn implied_mode(&self, id: u32) -> Option<Mode> {
        match (self.covers(id), self.standbys.has_mirror(id)) {
            (false, false) => Some(Mode::Plain),
            (true, false) => Some(Mode::Replay),
            (false, true) => Some(Mode::Standby),
            (true, true) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Transition::*;
    use super::*;
    use crate::addr::{Addr, Endpoint, Flow};

    use crate::service::ServiceState;
    use crate::settings::{ServiceKind, ServiceSettings, Settings};
    use crate::tcp::tcb::Tcb;
    use crate::time::Instant;

    fn mirror() -> Mirror {
        Mirror::new([(None, 0), (Some(1), 1)], false)
    }

    /// Applies transitions to the first of two legs. Returns both modes, and the mode that the tables imply for it.
    fn after<const N: usize>(transitions: [Transition; N]) -> ([Mode; 2], Option<Mode>) {
        let service = ServiceSettings::new("s", 1, ServiceKind::Echo);
        let config = Settings::builder().with(|it| it.services.push(service)).build().unwrap();
        let (mut slots, mut tables) = (Slots::new(&config), Replays::default());
        for local in [1, 2].map(|port| Endpoint::new(Addr::from_ipv4_octets([10; 4]), port)) {
            let tcb = Tcb::active(Flow { local, remote: local }, Instant::ZERO, &config, 0);
            slots.insert(tcb, ServiceState::Relay(Default::default()));
        }
        for transition in transitions {
            transition.apply(0, &mut slots, &mut tables, &mut Pool::new(16));
        }
        ([0, 1].map(|id| slots.relay(id).unwrap().mode), tables.implied_mode(0))
    }

    #[test]
    fn replay_starts_and_ends_with_its_journal() {
        assert_eq!(
            after([StartReplay(Replay::Http)]),
            ([Mode::Replay, Mode::Plain], Some(Mode::Replay))
        );
        assert_eq!(
            after([StartReplay(Replay::Http), EndReplay]),
            ([Mode::Plain; 2], Some(Mode::Plain))
        );
    }

    #[test]
    fn standby_ends_only_with_its_mirror() {
        let standby = ([Mode::Standby, Mode::Plain], Some(Mode::Standby));
        assert_eq!(after([StartStandby(mirror()), EndReplay]), standby);
        assert_eq!(after([StartStandby(mirror()), EndStandby(mirror())]).0, [Mode::Plain; 2]);
    }

    #[test]
    fn mode_moves_with_the_mirror() {
        assert_eq!(after([StartStandby(mirror()), PassMirror(1)]).0, [Mode::Plain, Mode::Standby]);
    }
}
