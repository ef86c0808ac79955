//! `holdfast-probe`: an alias for `holdfast-perf probe`.

fn main() -> std::process::ExitCode {
    perf::probe_main()
}
