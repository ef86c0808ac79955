//! Compiles the BPF program, which the library embeds.

use std::env::var;
use std::process::{Command, exit};

const SOURCE: &str = "src/forward.bpf.c";

fn main() -> Result<(), std::env::VarError> {
    println!("cargo:rerun-if-changed={SOURCE}");
    println!("cargo:rerun-if-env-changed=CLANG");
    let clang = var("CLANG").unwrap_or_else(|_| "clang".into());
    let status = Command::new(&clang)
        .args(["-target", "bpfel", "-mcpu=v3", "-O2", "-fno-strict-aliasing", "-Wall", "-Wextra"])
        // Debian keeps the kernel's `asm` headers there, and the BPF target does not search it.
        .arg(format!("-I/usr/include/{}-linux-gnu", var("CARGO_CFG_TARGET_ARCH")?))
        .args(["-c", SOURCE, "-o", &format!("{}/forward.o", var("OUT_DIR")?)])
        .status();
    let cause = match status {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    eprintln!(
        "cannot compile {SOURCE} with {clang}: {cause}; try `apt-get install clang libbpf-dev`"
    );
    exit(1)
}
