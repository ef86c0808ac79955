//! The entry point of `holdfast-perf`.

fn main() -> std::process::ExitCode {
    perf::main()
}
