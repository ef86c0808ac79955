//! `scripts/drill recipe`: runs the files in `docs/recipes`. `scripts/drill.d/recipes.sh` has their servers.

mod databases;
mod web;

use harness::{Client, Fault, Lab, elapse, eventually, items, require};
use serde_json::Value;

const NAMES: [&str; 5] = ["patroni", "galera", "redis", "kubernetes", "https"];
const SERVERS: &str = r#". "$REPO/scripts/drill.d/recipes.sh""#;

/// Run the recipes against real servers and clients. Kill the primary node under load, and then make backends fail
#[derive(clap::Args)]
#[command(
    after_help = "Requires the Debian packages patroni, postgresql, python3-etcd, mariadb-server, python3-pymysql, \
        python3-redis and nginx-light, and either micromamba or kube-apiserver and kubectl."
)]
pub struct Args {
    #[arg(value_name = "NAME", value_parser = NAMES, default_values = NAMES)]
    names: Vec<String>,
}

pub fn run(args: &Args) -> bool {
    args.names.iter().for_each(|name| require(&format!("{SERVERS}; need_{name}")));
    let passes = |name: &str| {
        println!("\n== {name}");
        let drill = match name {
            "patroni" => databases::patroni,
            "galera" => databases::galera,
            "redis" => databases::redis,
            "kubernetes" => web::kubernetes,
            _ => web::https,
        };
        let has_passed = std::panic::catch_unwind(|| drill(&Recipe::start(name))).is_ok();
        println!("{name}: {}", if has_passed { "passed" } else { "FAILED" });
        has_passed
    };
    let passed = args.names.iter().filter(|name| passes(name)).count();
    println!("\nrecipes: {}, passed: {passed}", args.names.len());
    passed == args.names.len()
}

/// Gives a shell command the functions of `servers.sh`.
fn with_functions(line: &str) -> String {
    format!(r#". "$REPO/scripts/lib.sh"; {SERVERS}; {line}"#)
}

/// A pair with a witness in host mode that runs a recipe, and its backends.
struct Recipe {
    lab: Lab,
}

impl Recipe {
    fn start(name: &str) -> Recipe {
        let recipe = Recipe { lab: Lab::up_with(&["--host", "--register", "raft", "--backend"]) };
        recipe.on_servers(&format!("install_recipe {name}; start_{name}"));
        recipe.lab.run(&["start"]);
        recipe.lab.settle();
        recipe
    }

    fn on_servers(&self, line: &str) {
        self.lab.sh_on("backend", &with_functions(line));
    }

    fn spawn(&self, name: &str, line: &str) -> Client {
        self.lab.spawn(name, &with_functions(line))
    }

    /// Runs and prints an example from a recipe's page.
    #[track_caller]
    fn expect(&self, line: &str, expected: &str) {
        let output = self.spawn(line, line).must_succeed();
        print!("$ {line}\n{output}");
        assert!(output.contains(expected), "expected {expected:?} in the output");
    }

    fn print_backends(&self) {
        print!("$ holdfast backends\n{}", self.lab.holdfast("backends", self.lab.primary(), &[]));
    }

    fn backend(&self, pool: &str, name: &str) -> Value {
        let pool = self.lab.pool(pool);
        items(&pool["backends"]).iter().find(|backend| backend["name"] == name).unwrap().clone()
    }

    /// Waits until the primary reports a backend as `up` or `down`, and returns its health.
    #[track_caller]
    fn await_health(&self, pool: &str, name: &str, state: &str) -> Value {
        let mut health = Value::Null;
        eventually(60, || {
            // Each poll starts several processes.
            elapse(50);
            health = self.backend(pool, name)["health"].take();
            health["state"] == state
        });
        assert!(health["state"] == state, "{pool}/{name} is not {state} after 60 s: {health}");
        health
    }

    /// Kills and restarts the primary twice, so that a node that has rejoined takes over too.
    fn kill_primaries(&self, await_progress: impl Fn()) {
        for _ in 0..2 {
            await_progress();
            self.lab.settle();
            let fault = Fault::Kill(self.lab.primary());
            fault.inject(&self.lab);
            fault.await_handled(&self.lab);
            await_progress();
            fault.repair(&self.lab);
        }
    }
}
