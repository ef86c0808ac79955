//! Generates bindings to the system's libdpdk and links against it. bindgen covers the exported symbols, and
//! `csrc/shim.c` wraps the headers' inline definitions.

use std::path::PathBuf;
use std::process::{Command, exit};

/// The oldest DPDK release that has the APIs these bindings use (`RTE_ETH_*`, thread registration).
const MIN_VERSION: &str = "22.11";

fn main() {
    for path in ["build.rs", "csrc/shim.h", "csrc/shim.c", "csrc/bond.c"] {
        println!("cargo:rerun-if-changed={path}");
    }
    for variable in ["PKG_CONFIG_PATH", "PKG_CONFIG", "LIBCLANG_PATH"] {
        println!("cargo:rerun-if-env-changed={variable}");
    }

    pkg_config(&[&format!("--atleast-version={MIN_VERSION}"), "libdpdk"]);
    // Pass the flags through unchanged. `-include rte_config.h` and `-march` determine struct layouts and which inline
    // functions exist, and the pkg-config crate drops both.
    let cflags = pkg_config(&["--cflags", "libdpdk"]);
    compile_shim(&cflags);
    bind(&cflags);
    // pkg-config omits the drivers, but this one has its own API.
    println!("cargo:rustc-link-lib=dylib=rte_net_bond");
    link(&pkg_config(&["--libs", "libdpdk"]));
}

fn pkg_config(arguments: &[&str]) -> Vec<String> {
    let program = std::env::var("PKG_CONFIG").unwrap_or_else(|_| "pkg-config".into());
    match Command::new(&program).args(arguments).output() {
        Ok(output) if output.status.success() => {
            String::from_utf8_lossy(&output.stdout).split_whitespace().map(str::to_owned).collect()
        }
        Ok(output) => fail(&format!(
            "cannot find a usable libdpdk with `{program} {}`:\n{}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stderr)
        )),
        Err(error) => fail(&format!("cannot run `{program}`: {error}")),
    }
}

fn fail(what: &str) -> ! {
    eprintln!(
        "\n{}\nBuilding requires DPDK {MIN_VERSION} or newer with its headers, libclang and a C \
         compiler.\nOn Debian:\n\n    \
         apt-get install libdpdk-dev pkg-config libclang-dev gcc\n",
        what.trim_end()
    );
    exit(1);
}

fn compile_shim(cflags: &[String]) {
    let mut build = cc::Build::new();
    build
        .files(["csrc/shim.c", "csrc/bond.c"])
        .warnings(true)
        .opt_level(3)
        .define("_GNU_SOURCE", None);
    for flag in cflags {
        build.flag(flag);
    }
    if let Err(error) = build.try_compile("dpdk_shim") {
        fail(&format!("cannot compile the files in csrc: {error}"));
    }
}

fn bind(cflags: &[String]) {
    let builder = bindgen::Builder::default()
        .header("csrc/shim.h")
        .clang_args(cflags)
        .clang_arg("-D_GNU_SOURCE")
        .allowlist_function("shim_.*")
        .allowlist_function("rte_eal_init|rte_timer_manage")
        .allowlist_function("rte_thread_(un)?register|rte_strerror")
        .allowlist_function("rte_pktmbuf_(pool_create|free_bulk)")
        .allowlist_function("rte_mempool_(in_use|avail)_count")
        .allowlist_function("rte_dev_(name|probe|remove)")
        .allowlist_function("rte_eth_(dev_.*|(rx|tx)_queue_setup)")
        .allowlist_function("rte_eth_(promiscuous|allmulticast)_(enable|disable)")
        .allowlist_function("rte_eth_(macaddr_get|x?stats_get|xstats_get_names)")
        .allowlist_var("shim_.*|RTE_LOG_.*|RTE_MBUF_F_((RX|TX)_.*|EXTERNAL|INDIRECT)")
        .allowlist_var("RTE_ETH_MQ_RX_RSS|RTE_MAX_ETHPORTS|RTE_VER_(YEAR|MONTH)")
        .allowlist_type("shim_mbuf|rte_eth_(conf|stats|xstat.*|dev_info)|rte_eth_rx_mq_mode")
        .blocklist_type("rte_mbuf")
        .raw_line("pub type rte_mbuf = shim_mbuf;")
        // These unused types are both packed and aligned, which Rust cannot express (E0588).
        .opaque_type("rte_.*_hdr|rte_l2tpv2_.*|rte_gtp_psc_.*|rte_arp_.*|rte_flow_item_.*")
        .default_enum_style(bindgen::EnumVariation::Consts)
        .prepend_enum_name(false)
        .derive_default(true)
        .layout_tests(false)
        .generate_comments(false);
    let bindings = match builder.generate() {
        Ok(bindings) => bindings,
        Err(error) => fail(&format!("cannot generate bindings from DPDK's headers: {error}")),
    };
    let out: PathBuf = std::env::var_os("OUT_DIR").expect("cargo sets OUT_DIR").into();
    bindings.write_to_file(out.join("bindings.rs")).expect("cannot write the bindings to OUT_DIR");
}

/// Links dynamically, so that the EAL automatically loads every driver in its plugin directory.
fn link(libs: &[String]) {
    for flag in libs {
        if let Some(directory) = flag.strip_prefix("-L") {
            println!("cargo:rustc-link-search=native={directory}");
        } else if let Some(library) = flag.strip_prefix("-l") {
            println!("cargo:rustc-link-lib=dylib={library}");
        }
    }
}
