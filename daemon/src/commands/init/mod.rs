//! `holdfast init`: writes the files of a new pair, and of its optional witness.

mod appliance;
mod appliance_peer;
mod devices;
mod further;

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Write},
    net::{IpAddr, SocketAddr, UdpSocket},
    os::unix::fs::DirBuilderExt,
    path::Path,
    process::ExitCode,
};

use anyhow::{Context, ensure};
use config::{Cidr, Host, NodeConfig, Raft};
use host::Topology;
use serde_json::Value;

use crate::{
    cli::InitArgs,
    exit::Failure,
    machine::{netdev, system::System},
    output::{self, text::shell_word},
    run::random_bytes,
};

const VOTER_PORT: u16 = 7500;
/// The share of the default `cluster.buffer_mib` that a shard of a large cluster has.
const BUFFER_MIB_PER_SHARD: u16 = 16;
/// With this timeout, a takeover ends before Linux retransmits for the second time. A pair without
/// a witness keeps the longer default, because a false takeover could give it two primaries.
const TIMEOUT_WITH_WITNESS_MS: u32 = 300;

/// The contents of this machine's file.
enum Draft {
    Node(String),
    Witness(String),
}

impl Draft {
    fn text(&self) -> &str {
        match self {
            Draft::Node(text) | Draft::Witness(text) => text,
        }
    }

    fn file_name(&self) -> &'static str {
        match self {
            Draft::Node(_) => "node.toml",
            Draft::Witness(_) => "witness.toml",
        }
    }

    fn systemd_unit(&self) -> &'static str {
        match self {
            Draft::Node(_) => "holdfast",
            Draft::Witness(_) => "holdfast-witness",
        }
    }

    fn subcommand(&self) -> &'static str {
        match self {
            Draft::Node(_) => "run",
            Draft::Witness(_) => "witness",
        }
    }
}

pub fn init(args: &InitArgs) -> anyhow::Result<ExitCode> {
    let directory = args.directory.as_deref().unwrap_or(Path::new("/etc/holdfast"));
    if let Some(address) = args.add {
        return further::add(&directory.join("node.toml"), address).map(|()| ExitCode::SUCCESS);
    }

    check_usage(args)?;
    let system = System::default();
    let topology = Topology::read().context("cannot list this machine's addresses")?;
    let draft = match &args.join {
        Some(file) => further::derive(file, args, &topology, &system)?,
        None if args.lan.is_some() => Draft::Node(appliance::first_node(args, &topology, &system)?),
        None => Draft::Node(first_node(args, &topology)?),
    };

    let path = directory.join(draft.file_name());
    let Validated { voter, appliance } = validate(&draft, &path)
        .context("the configuration would be invalid, so nothing was written")?;
    if let Some(config) = &appliance {
        appliance::check_machine(config, &topology, &system)?;
    }
    install(&draft, voter, &path)?;

    let file = shell_word(&path.display().to_string());
    let mut out = output::stdout();
    if let Some(config) = &appliance {
        write!(out, "{}", appliance::describe(config))?;
    }
    writeln!(out, "Wrote {file}.")?;

    let unit = draft.systemd_unit();
    if args.start {
        // The node becomes ready only once the other machines have started.
        system
            .run("systemctl", &["enable", "--now", "--no-block", unit])
            .map_err(anyhow::Error::msg)?;
        // The service must still be enabled after a power cut, which is what users test next.
        rustix::fs::sync();
        writeln!(out, "Enabled and started the service {unit}.")?;
    } else if args.directory.is_none() {
        writeln!(out, "Start it with: systemctl enable --now --no-block {unit}")?;
    } else {
        writeln!(out, "Start it with: holdfast {} -c {file}", draft.subcommand())?;
    }

    print_next_steps(args, &draft, appliance.is_some(), &file)?;
    Ok(ExitCode::SUCCESS)
}

/// Checks the combinations of options that clap cannot express, because `--join` allows them.
fn check_usage(args: &InitArgs) -> Result<(), Failure> {
    if args.join.is_some() || args.lan.is_some() && args.link.is_some() {
        Ok(())
    } else if has_hardware_options(args) {
        Err(Failure::usage("an appliance needs both --lan and --link"))
    } else if args.address.len() > 1 {
        Err(Failure::usage("invalid --address: expected only one in host mode"))
    } else {
        Ok(())
    }
}

fn has_hardware_options(args: &InitArgs) -> bool {
    args.lan.is_some() || args.link.is_some() || !args.cores.is_empty()
}

fn print_next_steps(
    args: &InitArgs,
    draft: &Draft,
    is_appliance: bool,
    file: &str,
) -> io::Result<()> {
    let mut out = output::stdout();
    if args.peer.is_some() {
        writeln!(
            out,
            "\nPass this file, which contains the secret, to `holdfast init --join` on each other machine:"
        )?;
        // SSH cannot reach an appliance at its LAN address.
        let peer = if is_appliance { args.peer_management } else { args.peer };
        let peer = peer.map_or("PEER".into(), |peer| peer.to_string());
        for address in args.witness.iter().map(ToString::to_string).chain([peer]) {
            writeln!(out, "  ssh root@{address} holdfast init --join - --start <{file}")?;
        }
    }

    if is_appliance {
        writeln!(out, "\nCheck and prepare this machine with: holdfast doctor -c {file} --fix")?;
    } else if let Draft::Node(_) = draft {
        writeln!(
            out,
            "\nIf this machine has a firewall or Docker, `holdfast doctor -c {file}` prints the rules to add."
        )?;
    }
    Ok(())
}

/// Writes the draft to a new file, which is removed if the voter could not run.
fn install(draft: &Draft, voter: Option<Raft>, path: &Path) -> anyhow::Result<()> {
    write_new(path, draft.text()).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => anyhow::anyhow!(
            "{} already exists; edit it, or remove it to start over",
            path.display()
        ),
        _ => anyhow::anyhow!("cannot write {}: {error}", path.display()),
    })?;

    if let Some(raft) = voter
        && let Err(error) = check_voter(&raft)
    {
        let _best_effort = fs::remove_file(path);
        return Err(error);
    }
    Ok(())
}

/// The parts of a valid draft that must also suit this machine.
struct Validated {
    voter: Option<Raft>,
    appliance: Option<NodeConfig>,
}

fn validate(draft: &Draft, path: &Path) -> anyhow::Result<Validated> {
    if let Draft::Witness(text) = draft {
        let witness = config::witness::parse(text, path)?;
        return Ok(Validated { voter: Some(witness.raft), appliance: None });
    }

    let config = config::parse(draft.text(), path, &mut Vec::new())?;
    let voter = config.register.raft().cloned();
    Ok(Validated { voter, appliance: config.node.host.is_none().then_some(config) })
}

fn check_voter(raft: &Raft) -> anyhow::Result<()> {
    let state = raft.directory.join("register.state");
    ensure!(
        !state.exists(),
        "{} is left from an earlier setup; stop Holdfast on this machine and delete that file",
        state.display()
    );
    UdpSocket::bind(raft.address).map(drop).with_context(|| {
        format!("cannot use UDP {} for the voter; stop any running node first", raft.address)
    })
}

fn write_new(path: &Path, text: &str) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("."));
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let mut file = controlplane::private_file::open(path, File::options().create_new(true))?;
    file.write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .inspect_err(|_| drop(fs::remove_file(path)))?;
    File::open(directory)?.sync_all()
}

/// Returns the `node.toml` of the first node in host mode, from which the other machines derive their files.
fn first_node(args: &InitArgs, topology: &Topology) -> anyhow::Result<String> {
    let peer = args.peer.context("--peer is required")?;
    let own = own_address(args.address.first().copied(), peer, topology)?;
    let vips: Vec<Cidr> =
        args.vip.iter().map(|text| vip(text, topology)).collect::<Result<_, _>>()?;
    check_addresses(own, peer, args.witness, &vips, topology)?;

    let text = host_file(args, own, peer, &vips, smallest_mtu(own, &vips, topology))?;
    writeln!(output::stdout(), "This machine's address is {own}.")?;
    Ok(text)
}

fn host_file(
    args: &InitArgs,
    own: IpAddr,
    peer: IpAddr,
    vips: &[Cidr],
    mtu: u32,
) -> anyhow::Result<String> {
    let cluster = cluster_tables(args, vips, mtu, shared_core_timeout_ms(args))?;
    let register = register_table(args, own, peer);
    Ok(format!(
        r#"{cluster}
[node]
name = "a"
address = "{own}"

[peer]
name = "b"
address = "{peer}"
{register}"#
    ))
}

/// Returns the detection timeout for workers that other programs can delay.
fn shared_core_timeout_ms(args: &InitArgs) -> u32 {
    if args.witness.is_some() { TIMEOUT_WITH_WITNESS_MS } else { Host::DETECTION_TIMEOUT_MS }
}

/// Returns the part of the file that is the same on all nodes.
fn cluster_tables(
    args: &InitArgs,
    vips: &[Cidr],
    mtu: u32,
    timeout_ms: u32,
) -> anyhow::Result<String> {
    let port = args.port.context("--port is required")?;
    let vips = toml::Value::from(Vec::from_iter(vips.iter().map(ToString::to_string)));
    let backends = backend_entries(&args.backend, port);
    let secret: String = random_bytes::<32>()?.iter().map(|byte| format!("{byte:02x}")).collect();
    let ingress = if args.routed {
        "# Each node needs a routing daemon: /usr/share/doc/holdfast/scale-out.md\ningress = \"routed\"\n"
    } else {
        ""
    };
    let shards = shard_keys(args.cores.len().max(1));
    let forward = !args.relay;
    let forwarder = if args.lan.is_some() { "The node" } else { "The kernel" };

    Ok(format!(
        r#"# Both nodes have the same file, except that [node] and [peer] are swapped.
# All keys: /usr/share/doc/holdfast/configuration.md

[cluster]
name = "holdfast"
secret = "{secret}"
# Clients connect to this address. Do not assign it to an interface.
vip = {vips}
{ingress}mtu = {mtu}
# A crash is detected after this time. A longer stall of a machine causes a failover too.
detection_timeout_ms = {timeout_ms}
# Room for 100,000 clients. Each backend can take about 60,000 per VIP; see sizing.md.
size = "large"
{shards}
[[cluster.service]]
name = "port-{port}"
kind = "relay"
port = {port}
pool = "backends"

# Backends see connections from the VIP, and health checks from both machines.
[[cluster.pool]]
name = "backends"
check = "connect"
# {forwarder} forwards established connections. TLS and backend failover need `false`.
forward = {forward}
backend = [
{backends}]
"#
    ))
}

/// Returns the keys that this many cores need in addition to `size = "large"`.
fn shard_keys(cores: usize) -> String {
    let shards = config::shards_for_cores(cores);
    if shards == config::Size::Large.shards() {
        return String::new();
    }
    format!(
        "# Chosen for {cores} cores. Changing the number of shards needs a full stop.\n\
         shards = {shards}\nbuffer_mib = {}\n",
        shards * BUFFER_MIB_PER_SHARD
    )
}

/// Returns the address that `--address` has chosen, or else one from which `peer` can be reached.
fn own_address(
    chosen: Option<IpAddr>,
    peer: IpAddr,
    topology: &Topology,
) -> anyhow::Result<IpAddr> {
    let own = match chosen {
        Some(address) => address,
        None => source_for(peer)
            .map(most_stable)
            .with_context(|| format!("invalid --peer {peer}: this machine cannot send to it"))?,
    };
    ensure!(
        topology.owner_of(own).is_some(),
        "invalid --address {own}: expected an address that is assigned to this machine"
    );
    Ok(own)
}

/// Checks that the machines are distinct, and that no VIP is known to have another use.
fn check_addresses(
    own: IpAddr,
    peer: IpAddr,
    witness: Option<IpAddr>,
    vips: &[Cidr],
    topology: &Topology,
) -> anyhow::Result<()> {
    let mut machines = Vec::new();
    for (option, other) in [("--peer", Some(peer)), ("--witness", witness)] {
        let Some(other) = other else { continue };
        ensure!(
            topology.owner_of(other).is_none() && !machines.contains(&other),
            "invalid {option} {other}: expected another machine"
        );
        machines.push(other);
    }

    let addresses = Vec::from_iter(vips.iter().map(|vip| vip.address));
    machines.extend(topology.gateways(&addresses, own).iter().map(|(_, gateway)| gateway));
    for vip in vips {
        let is_taken = vip.address == own || machines.contains(&vip.address) || is_reserved(*vip);
        ensure!(
            !is_taken,
            "invalid --vip {}: expected an unused address, not that of a machine, a gateway or \
             the subnet itself",
            vip.address
        );
    }
    Ok(())
}

/// Returns the smallest MTU of the interfaces of `own` and the VIPs, but at most 1500.
fn smallest_mtu(own: IpAddr, vips: &[Cidr], topology: &Topology) -> u32 {
    let interfaces =
        vips.iter().filter_map(|vip| topology.facing(vip.address)).chain(topology.owner_of(own));
    interfaces
        .filter_map(|interface| netdev::link(&System::default(), None, &interface.name).ok())
        .map(|link| link.mtu)
        .fold(1500, u32::min)
}

fn backend_entries(backends: &[String], default_port: u16) -> String {
    let mut entries = String::new();
    for (number, backend) in (1..).zip(backends) {
        let address = toml::Value::from(with_port(backend, default_port));
        entries += &format!("    {{ name = \"backend{number}\", address = {address} }},\n");
    }
    entries
}

/// Returns the `[register]` table, or an empty string for a pair without a witness.
fn register_table(args: &InitArgs, own: IpAddr, peer: IpAddr) -> String {
    let Some(witness) = args.witness else { return String::new() };
    let [a, b, witness] = [own, peer, witness].map(|address| SocketAddr::new(address, VOTER_PORT));
    let directory = if args.directory.is_some() { "folder = \"register\"\n" } else { "" };
    format!(
        "\n[register]\nkind = \"raft\"\n\
         voters = {{ a = \"{a}\", b = \"{b}\", witness = \"{witness}\" }}\n{directory}"
    )
}

/// Returns the address from which the kernel would send to `peer`. Nothing is sent.
fn source_for(peer: IpAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind(if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect((peer, VOTER_PORT))?;
    Ok(socket.local_addr()?.ip())
}

/// Returns a static address in the subnet of `source`, or else one that is not temporary (RFC 8981).
fn most_stable(source: IpAddr) -> IpAddr {
    let links: Vec<Value> =
        netdev::query(&System::default(), None, &["ip", "-j", "-6", "address"]).unwrap_or_default();
    let ranked =
        links.iter().filter_map(|link| link["addr_info"].as_array()).flatten().filter_map(|info| {
            let own: Cidr =
                format!("{}/{}", info["local"].as_str()?, info["prefixlen"]).parse().ok()?;
            let flaws = ["temporary", "deprecated", "dynamic"].map(|flag| info[flag] == true);
            (own.contains(source) && own.prefix >= 64).then_some((
                flaws,
                own.address != source,
                own.address,
            ))
        });
    ranked.min().map_or(source, |(.., address)| address)
}

/// Returns whether an address is the network or broadcast address of its IPv4 subnet (RFC 1122 3.2.1.3).
fn is_reserved(Cidr { address, prefix }: Cidr) -> bool {
    let IpAddr::V4(address) = address else { return false };
    prefix < 31 && [0, u32::MAX << prefix].contains(&(address.to_bits() << prefix))
}

/// Parses a VIP. One without a prefix length must be in a local subnet, which catches most typing errors.
fn vip(text: &str, topology: &Topology) -> anyhow::Result<Cidr> {
    text.parse().or_else(|()| {
        let address: IpAddr = text.parse().with_context(|| format!("invalid --vip {text:?}"))?;
        let subnet = topology.facing(address).and_then(|interface| interface.subnet_of(address));
        let length = if address.is_ipv4() { 32 } else { 128 };
        let (_, prefix) = subnet.with_context(|| {
            format!(
                "{address} is not a spare address in a subnet of this machine; \
             choose one, or write an address that is routed here as {address}/{length}"
            )
        })?;
        Ok(Cidr { address, prefix: prefix as u8 })
    })
}

fn with_port(backend: &str, port: u16) -> String {
    match backend.parse() {
        Ok(address) => SocketAddr::new(address, port).to_string(),
        Err(_) if backend.contains(':') && !backend.ends_with(']') => backend.into(),
        Err(_) => format!("{backend}:{port}"),
    }
}
