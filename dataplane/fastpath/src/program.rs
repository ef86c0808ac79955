//! Loads `forward.bpf.c` into the kernel.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, anyhow};
use aya::maps::{HashMap, Map};
use aya::programs::{ProgramError, SchedClassifier, TestRun, TestRunOptions};
use aya::{Ebpf, EbpfLoader};
use engine::addr::Addr;
use host::Plan;
use worker::flow_cache::{FlowCache, HashKeys, Memory};

static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/forward.o"));

/// A connection has two flows, so this keeps the set of admitted flows at most a quarter full, and collisions rare.
const ADMITTED_PER_RECORD: u32 = 8;

/// The entry points of the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    FromLan,
    FromNode,
    ReadClock,
}

impl Hook {
    fn name(self) -> &'static str {
        match self {
            Hook::FromLan => "from_lan",
            Hook::FromNode => "from_node",
            Hook::ReadClock => "read_clock",
        }
    }
}

/// The loaded program. It is not attached to anything.
#[derive(Debug)]
pub struct Program {
    object: Ebpf,
    device: u32,
    cache: Arc<FlowCache>,
}

impl Program {
    /// Loads the program for the node whose device has the index `device`, with a table for `records` connections.
    /// `now_ns` reads the workers' clock. The table stays mapped until the process ends.
    ///
    /// # Errors
    /// Fails if the kernel or the process's privileges do not allow the program.
    pub fn load(
        plan: &Plan,
        device: u32,
        records: u32,
        keys: HashKeys,
        now_ns: impl FnOnce() -> u64,
    ) -> anyhow::Result<Program> {
        let blocks = FlowCache::blocks_for(records as usize);
        // The loader's messages repeat their causes.
        let object = load_object(plan, device, blocks as u32, records * ADMITTED_PER_RECORD)
            .map_err(|error| anyhow!("{}", error.root_cause()))
            .context(
                "cannot load the BPF program, which needs Linux 5.14, CAP_SYS_ADMIN and the `bpf` \
                 system call",
            )?;

        let Some(Map::Array(table)) = object.map("table") else {
            anyhow::bail!("the program has no table")
        };
        let words = dpdk::map_shared(
            table.fd().as_fd(),
            blocks * FlowCache::BLOCK_BYTES / size_of::<u64>(),
        )
        .context("cannot map the BPF program's table")?;
        run(&object, Hook::ReadClock, &mut [0; 64]).context("cannot read the kernel's clock")?;
        // Reading the workers' clock last errs toward a shorter lease.
        let origin_ns = words[0].swap(0, Relaxed).saturating_sub(now_ns());
        let cache =
            Arc::new(FlowCache::new(Memory::Shared(words), records as usize, keys, origin_ns));
        Ok(Program { object, device, cache })
    }

    #[must_use]
    pub fn cache(&self) -> &Arc<FlowCache> {
        &self.cache
    }

    pub(crate) fn device(&self) -> u32 {
        self.device
    }

    pub(crate) fn descriptor(&self, hook: Hook) -> anyhow::Result<BorrowedFd<'_>> {
        Ok(classifier(&self.object, hook)?.fd()?.as_fd())
    }

    /// Sets the interfaces through which the program may send: the largest IP packet for each index.
    ///
    /// # Errors
    /// Fails if there are too many.
    pub fn set_uplinks(&mut self, mtus: &BTreeMap<u32, u32>) -> anyhow::Result<()> {
        let mut uplinks: HashMap<_, u32, u32> =
            self.object.map_mut("uplinks").context("no uplinks")?.try_into()?;
        let old: Vec<u32> = uplinks.keys().collect::<Result<_, _>>()?;
        old.iter()
            .filter(|index| !mtus.contains_key(index))
            .try_for_each(|index| uplinks.remove(index))?;
        mtus.iter()
            .try_for_each(|(index, mtu)| uplinks.insert(index, mtu, 0))
            .context("cannot register an uplink")
    }

    /// Runs the program on a frame without sending it (`BPF_PROG_TEST_RUN`), and returns the `TC_ACT_*` code.
    ///
    /// # Errors
    /// Fails if the kernel rejects the frame.
    pub fn run(&self, hook: Hook, frame: &mut [u8]) -> anyhow::Result<i32> {
        run(&self.object, hook, frame)
    }
}

fn load_object(plan: &Plan, device: u32, blocks: u32, admitted: u32) -> anyhow::Result<Ebpf> {
    let word = |[a, b, c, d, e, f]: [u8; 6]| u64::from_le_bytes([a, b, c, d, e, f, 0, 0]);
    let mut object = EbpfLoader::new()
        .btf(None)
        .map_max_entries("table", blocks)
        .map_max_entries("admitted", admitted)
        .map_max_entries("addresses", (plan.vips.len() + plan.internal.len()) as u32)
        .override_global("admitted_len", &admitted, true)
        .override_global("device_index", &device, true)
        .override_global("device_mtu", &u32::from(plan.mtu), true)
        .override_global("device_max_frame", &host::GSO_MAX_SIZE, true)
        .override_global("device_mac", &plan.mac, true)
        .override_global("probe_tag", &plan.probe_tag.unwrap_or(0), true)
        .override_global("late_tag", &word(contract::hop_tags::LATE), true)
        .override_global("unmatched_tag", &word(contract::hop_tags::UNMATCHED), true)
        .load(OBJECT)?;

    let mut addresses: HashMap<_, [u8; 16], u8> =
        object.map_mut("addresses").context("no addresses")?.try_into()?;
    for address in plan.vips.iter().chain(&plan.internal) {
        addresses.insert(
            Addr::from(*address).octets(),
            u8::from(plan.vips.contains(address)),
            0,
        )?;
    }

    for (_, program) in object.programs_mut() {
        <&mut SchedClassifier>::try_from(program)?.load().map_err(|error| match error {
            // The verifier's log has thousands of lines, and its conclusion is followed by one line of statistics.
            ProgramError::LoadError { io_error, verifier_log } => {
                let log = verifier_log.to_string();
                let conclusion =
                    log.lines().take_while(|line| !line.starts_with("verification time")).last();
                anyhow!(
                    "{io_error}{}",
                    conclusion.map_or(String::new(), |line| format!(": {line}"))
                )
            }
            error => error.into(),
        })?;
    }
    Ok(object)
}

fn classifier(object: &Ebpf, hook: Hook) -> anyhow::Result<&SchedClassifier> {
    Ok(object.program(hook.name()).context(hook.name())?.try_into()?)
}

fn run(object: &Ebpf, hook: Hook, frame: &mut [u8]) -> anyhow::Result<i32> {
    let input = frame.to_vec();
    let options =
        TestRunOptions { data_in: Some(&input), data_out: Some(frame), ..TestRunOptions::new() };
    Ok(classifier(object, hook)?.test_run(options)?.return_value.cast_signed())
}
