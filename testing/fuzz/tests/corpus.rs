//! Runs every target on its corpus and on deterministic random mutations of it. Use `scripts/fuzz` for a longer search.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;
use std::path::Path;

use fastrand::Rng;

const SEED: u64 = 1;

/// Saves the input to a file if the target panics.
struct SaveOnPanic<'a> {
    target: &'a str,
    input: &'a [u8],
}

impl Drop for SaveOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let path = std::env::temp_dir().join(format!("holdfast-fuzz-{}", self.target));
            let result = fs::write(&path, self.input);
            eprintln!(
                "target {} failed; input saved to {}: {result:?}",
                self.target,
                path.display()
            );
        }
    }
}

fn corpus(target: &str) -> Vec<Vec<u8>> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target);
    let mut paths: Vec<_> =
        fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths.iter().map(|path| fs::read(path).unwrap()).collect()
}

/// Returns a corpus entry with a few mutations: flipped bits, changed or inserted bytes, and deleted or spliced ranges.
fn mutate(corpus: &[Vec<u8>], rng: &mut Rng) -> Vec<u8> {
    let mut input = rng.choice(corpus).cloned().unwrap_or_default();
    for _ in 0..rng.usize(1..=4) {
        let at = rng.usize(0..=input.len());
        let end = rng.usize(at..=input.len().min(at + 32));
        match rng.u8(0..5) {
            0 if at < input.len() => input[at] ^= 1 << rng.u8(0..8),
            1 if at < input.len() => input[at] = *rng.choice(&[0, 1, 0x7f, 0x80, 0xff]).unwrap(),
            2 => drop(input.drain(at..end)),
            3 => {
                let other = rng.choice(corpus).unwrap();
                let from = rng.usize(0..=other.len());
                let until = rng.usize(from..=other.len());
                input.splice(at..end, other[from..until].iter().copied());
            }
            _ => input.insert(at, rng.u8(..)),
        }
    }
    input
}

fn run_corpus(target: &str, run: fn(&[u8]), mutations: usize) {
    let corpus = corpus(target);
    assert!(!corpus.is_empty(), "target {target} has no corpus");
    let mut rng = Rng::with_seed(SEED);
    let mutated = (0..mutations).map(|_| mutate(&corpus, &mut rng));
    for input in corpus.iter().cloned().chain(mutated) {
        let _guard = SaveOnPanic { target, input: &input };
        run(&input);
    }
}

macro_rules! targets {
    ($($target:ident $mutations:literal)*) => {
        $(#[test]
        fn $target() {
            run_corpus(stringify!($target), fuzz::$target::run, $mutations);
        })*

        #[test]
        fn every_target_is_tested() {
            let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz_targets");
            let mut targets: Vec<_> = fs::read_dir(directory)
                .unwrap()
                .map(|entry| entry.unwrap().path().file_stem().unwrap().to_owned())
                .collect();
            targets.sort();
            assert_eq!(targets, [$(stringify!($target)),*]);
        }
    };
}

// The number of mutated inputs is chosen so that each target runs for about one second.
targets! {
    admin 15_000
    batch 500_000
    chain 3_000
    config 10_000
    control 20_000
    engine 1_000
    first_bytes 200_000
    frame 250_000
    http 10_000
    link 10_000
    node 100
    options 500_000
    snapshot 1_000
    tls_records 2_000
    translation 100_000
    tunnel 10_000
}
