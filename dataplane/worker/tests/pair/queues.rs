//! Tests a NIC that distributes flows across the queues of several workers (RSS).

use contract::Incarnation;
use crossbeam::channel::bounded;
use engine::hash::flow_hash;
use engine::wire::Checksums;
use engine::wire::ethernet::ETHERTYPE_IPV4;
use engine::wire::segment::Segment;
use worker::{At, MemoryNic, Query, Shares, Workers, build};

use crate::OPEN;
use crate::cluster::directive;
use crate::manual::{AnyControl, Manual};
use crate::packets::{frame, syn_from};
use crate::world::{VMAC, config_of, mac, shard_config};

/// Number of entries in the NIC's RSS indirection table.
const RSS_TABLE_SIZE: u32 = 128;

fn run(built: &mut Workers<MemoryNic, AnyControl>, from_us: u64) {
    for turn in 0..100 {
        for worker in &mut built.workers {
            worker.run_once(&mut At(from_us + turn));
        }
    }
}

#[test]
fn rss_delivers_segments_to_the_owning_worker() {
    let workers = 2;
    let config = config_of(0, Incarnation(1), shard_config());
    let nics = (0..workers).map(|_| MemoryNic::new(mac(0, 1), 1500));
    let (nics, wires): (Vec<_>, Vec<_>) = nics.unzip();
    let (link, _link_wire) = MemoryNic::new(mac(0, 2), 1500);
    let share = |lan| Shares {
        lan,
        further: Vec::new(),
        links: [link.without_queues()].into_iter().collect(),
    };
    let mut shares: Vec<_> = nics.into_iter().map(share).collect();
    shares[0].links = [link].into_iter().collect();
    let control = Manual::new(directive(OPEN)).plane();
    let mut built = build(config, shares, control).unwrap();
    run(&mut built, 1_000_000);
    for port in 4000..4200 {
        let packet = syn_from(port, 7);
        let segment = Segment::parse(&packet, Checksums::Verify).unwrap();
        let queue = flow_hash(&segment.flow) % RSS_TABLE_SIZE % workers;
        wires[queue as usize].deliver(frame(VMAC, ETHERTYPE_IPV4, &packet));
    }
    run(&mut built, 1_001_000);
    let queries = built.queries.clone();
    let counters: Vec<_> = (queries.iter())
        .map(|queries| {
            let (sender, receiver) = bounded(1);
            queries.try_send(Query::Summary(sender)).unwrap();
            run(&mut built, 1_002_000);
            receiver.try_recv().unwrap().counters
        })
        .collect();
    assert!(counters.iter().all(|counters| counters.segments > 50), "{counters:?}");
    assert!(counters.iter().all(|counters| counters.handed_over == 0), "{counters:?}");
}
