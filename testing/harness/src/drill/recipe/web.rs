//! The recipes for HTTPS services.

use std::collections::BTreeSet;

use harness::{Scenario, count, wait_for};

use super::Recipe;

pub fn kubernetes(recipe: &Recipe) {
    recipe.lab.await_backends("");
    // A raw watch ends with its connection, whereas a controller would hide the loss by reconnecting.
    let watch = "kube get --raw '/api/v1/namespaces/default/configmaps?watch=1&resourceVersion=0'";
    let create = "n=0; until [ -e $STOP ]; do kube create configmap map-$((++n)); sleep 0.3; done";
    let counter = |name: &str, key: &str| count(&recipe.backend("apiserver", name)[key]);
    let in_use = || ["cp1", "cp2", "cp3"].into_iter().find(|name| counter(name, "connections") > 0);
    let watch = recipe.spawn("watch", watch);
    wait_for("the watch to connect", 60, || in_use().is_some());
    let (watched, create) = (in_use().unwrap(), recipe.spawn("create", create));
    let scenario = Scenario::new(&recipe.lab, [&watch, &create]);
    recipe.kill_primaries(|| scenario.await_progress());
    assert!(watch.is_running(), "the watch was lost: {:?}", watch.wait(1));

    // During its shutdown delay, an API server still serves requests, but is not ready.
    recipe.on_servers(&format!("kill -TERM $(<{watched}.pid)"));
    recipe.await_health("apiserver", watched, "down");
    scenario.await_progress();
    recipe.expect("kube get --raw /readyz; echo", "ok");
    recipe.print_backends();

    create.clone().finish();
    let created = create.output().lines().count();
    wait_for("the watch to report every object", 20, || {
        watch.output().matches(r#""name":"map-"#).count() == created
    });
    println!("ok: no request failed, and one watch reported all {created} objects");
}

pub fn https(recipe: &Recipe) {
    let curl = |host: &str| {
        format!("curl -fsS --cacert sites.crt --connect-to ::$VIP: https://{host}.example.org/")
    };
    let routes = [("www", "www"), ("api", "api"), ("eu.api", "api")];
    recipe.lab.await_backends("");
    routes.iter().for_each(|(host, pool)| recipe.expect(&curl(host), pool));

    // curl reconnects silently, but then has another port.
    let repeat = r"'[1-100000]' --fail-early --no-buffer --rate 20/s -w 'port %{local_port}\n'";
    let clients = routes.map(|(host, _)| recipe.spawn(host, &(curl(host) + repeat)));
    recipe.kill_primaries(|| Scenario::new(&recipe.lab, &clients).await_progress());
    recipe.print_backends();
    for client in &clients {
        let output = client.output();
        let ports: BTreeSet<_> = output.lines().filter(|line| line.starts_with("port")).collect();
        assert!(client.is_running() && ports.len() == 1, "a session was lost: {ports:?}");
        client.kill();
    }
    println!("ok: no session was lost");

    recipe.on_servers("kill -KILL $(<nginx1.pid)");
    for (host, pool) in routes {
        recipe.await_health(pool, &format!("{pool}1"), "down");
        recipe.expect(&curl(host), &format!("{pool}2 10.77.0.10\n"));
    }
}
