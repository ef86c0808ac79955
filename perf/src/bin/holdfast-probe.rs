//! `holdfast-probe`: an alias of `holdfast-perf probe`.

fn main() -> std::process::ExitCode {
    perf::probe_main()
}
