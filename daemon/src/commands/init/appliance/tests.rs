use std::path::Path;

use clap::Parser;

use super::*;
use crate::cli::{Cli, Command};
use crate::commands::init::{appliance_peer, host_file};
use crate::machine::testing::Machine;

const PAIR: &str =
    "--vip 192.0.2.100/24 --address 192.0.2.11 --peer 192.0.2.12 --port 80 --backend 192.0.2.21";

/// Returns a machine with the `ixgbe` NICs eth0 to eth2, of which the host uses eth0.
fn machine() -> Machine {
    let machine = Machine::with_tools(|_, args| match args {
        ["-j", "address", ..] => Ok(r#"[{"ifname":"eth0","addr_info":[]},
            {"ifname":"eth1","addr_info":[]},{"ifname":"eth2","addr_info":[]}]"#
            .into()),
        ["-j", "route", ..] => Ok(r#"[{"dev":"eth0"}]"#.into()),
        [.., "dev", "eth0" | "eth1" | "eth2"] => Ok(r#"[{"flags":[],"mtu":1500}]"#.into()),
        _ => Err("no such device".into()),
    });
    machine.write("sys/devices/system/cpu/online", "0-3");
    for index in 0..3 {
        let directory = format!("sys/bus/pci/devices/0000:3b:00.{index}");
        for (file, text) in [("class", "0x020000"), ("vendor", "0x8086"), ("device", "0x10fb")] {
            machine.write(&format!("{directory}/{file}"), text);
        }
        machine.mkdir(&format!("{directory}/net/eth{index}"));
        machine.bind(&directory, "ixgbe");
    }
    machine
}

fn args(options: &str) -> InitArgs {
    let cli = Cli::try_parse_from(format!("holdfast init {options}").split_whitespace());
    let Command::Init(args) = cli.unwrap().command else { unreachable!() };
    *args
}

fn parse(text: &str) -> NodeConfig {
    config::parse(text, Path::new("node.toml"), &mut Vec::new()).unwrap()
}

fn init(machine: &Machine, options: &str) -> anyhow::Result<String> {
    let topology = Topology::default();
    let text = first_node(&args(&format!("{PAIR} {options}")), &topology, &machine.system)?;
    check_machine(&parse(&text), &topology, &machine.system)?;
    Ok(text)
}

#[test]
fn many_cores_get_enough_shards() {
    let machine = machine();
    machine.write("sys/devices/system/cpu/online", "0-15");
    let text = init(&machine, "--lan eth1 --link eth2 --cores 1,2,3,4,5,6,7,8,9,10,11,12").unwrap();
    let warnings = |text: &str| {
        let mut warnings = Vec::new();
        config::parse(text, Path::new("node.toml"), &mut warnings).unwrap();
        warnings.concat()
    };
    assert_eq!(warnings(&text), "");
    assert_eq!(parse(&text).cluster.buffer_mib, 512);
    let fewer = text.replace("shards = 32\n", "");
    assert!(warnings(&fewer).contains("12 cores carry no more traffic than 8"));
}

/// `tests/docs` applies the manual's examples to the files on these pages.
#[test]
fn guides_show_the_files_that_init_writes() {
    let args_in = |page: &str| {
        let joined = page.replace("\\\n", "");
        args(joined.lines().find_map(|line| line.strip_prefix("$ holdfast init ")).unwrap())
    };
    let assert_shown = |page: &str, file: String| {
        let secret =
            file.split("secret = \"").nth(1).and_then(|rest| rest.split('"').next()).unwrap();
        let block = format!("```toml\n{}```", file.replace(secret, "REPLACE-WITH-64-HEX-DIGITS"));
        assert!(page.contains(&block), "the guide lacks\n{block}");
    };

    let page = include_str!("../../../../../docs/getting-started.md");
    let [own, peer] = [11, 12].map(|host| [192, 0, 2, host].into());
    let vips = ["192.0.2.100/24".parse().unwrap()];
    assert_shown(page, host_file(&args_in(page), own, peer, &vips, 1500).unwrap());

    let page = include_str!("../../../../../docs/appliance.md");
    let machine = machine();
    machine.write("sys/devices/system/cpu/online", "0-1");
    assert_shown(page, first_node(&args_in(page), &Topology::default(), &machine.system).unwrap());
}

#[test]
fn free_nics_get_their_dpdk_profile() {
    let machine = machine();
    let config = parse(&init(&machine, "--lan eth1 --link 0000:3b:00.2").unwrap());
    assert_eq!([&config.profiles.lan.name, &config.node.lan.device], ["ixgbe", "0000:3b:00.1"]);

    let shared = parse(&init(&machine, "--lan eth0 --link eth2").unwrap());
    assert_eq!([&shared.profiles.lan.name, &shared.node.lan.device], ["af_packet", "eth0"]);
}

#[test]
fn only_isolated_cores_get_a_short_timeout() {
    let machine = machine();
    machine.write("sys/devices/system/cpu/isolated", "2");
    let text = init(&machine, "--lan eth1 --link eth2").unwrap();
    assert!(text.contains("cores = [2]") && text.contains("timeout_ms = 20\n"), "{text}");

    let text = init(&machine, "--lan eth1 --link eth2 --cores 2,3").unwrap();
    assert!(text.contains("timeout_ms = 500\n"), "{text}");
}

#[test]
fn unusable_devices_and_addresses_are_refused() {
    for (options, expected) in [
        ("--lan eth9", "interface eth9 does not exist"),
        ("--lan eth2", "another device"),
        ("--lan eth0 --profile ixgbe", "refusing to unbind"),
        ("--lan eth1 --profile i40e", "needs the profile ixgbe"),
        ("--lan eth1 --profile net_tap", "eth1 is not a bridge"),
        ("--lan eth1 --cores 4", "no core 4"),
        ("--lan eth1 --vip 192.0.2.101", "prefix length"),
        ("--lan eth1 --vip 192.0.2.255/24", "unused address"),
        ("--lan eth1 --vip 2001:db8::100/64", "add --address"),
        ("--lan eth1 --witness 198.51.100.9", "--peer-management"),
    ] {
        let error = init(&machine(), &format!("--link eth2 {options}")).unwrap_err();
        assert!(format!("{error:#}").contains(expected), "{options}: {error:#}");
    }
}

#[test]
fn peer_gets_its_own_addresses_and_devices() {
    let machine = machine();
    let join = |text: &str, options: &str| {
        let args = args(&format!("--join - {options}"));
        appliance_peer::derive(text, &parse(text), 0, &args, &machine.system)
    };
    let first = init(&machine, "--lan eth1 --link eth2").unwrap()
        + "[[node.network]]\nvlan = 30\naddress = [\"198.51.100.11/24\"]\n";
    assert!(join(&first, "").unwrap_err().to_string().contains("add it with --address"));
    assert!(join(&first, "--address 198.51.100.11").is_err());

    let second = join(&first, "--address 198.51.100.12 --lan eth2 --link eth1 --cores 1").unwrap();
    let node = parse(&second).node;
    let addresses = [node.lan.addresses[0], node.links[0].address, node.networks[0].addresses[0]];
    assert_eq!(
        addresses.map(|address| address.to_string()),
        ["192.0.2.12/24", "10.78.0.2/24", "198.51.100.12/24"]
    );
    assert_eq!((&*node.name, &*node.lan.device, node.cores), ("b", "0000:3b:00.2", vec![1]));

    let back = join(&second, "--address 198.51.100.11 --lan eth1 --link eth2 --cores 3");
    assert_eq!(back.unwrap(), first);
}
