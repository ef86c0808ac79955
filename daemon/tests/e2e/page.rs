//! Tests the status page in a browser.

use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use harness::{ECHO, Lab, in_namespace, wait_for};

/// The URL of the status page, which keeps updating itself once loaded.
const PAGE: &str = "http://127.0.0.1:9464/";
const DRIVER: &str = "http://127.0.0.1:9515/session";
/// A window as narrow as a phone screen.
const WINDOW: &str = "--window-size=400,800";

/// A browser in the namespace of node b, controlled through WebDriver.
struct Browser {
    driver: Child,
    session: String,
}

impl Browser {
    fn open(lab: &Lab) -> Browser {
        let mut driver = in_namespace("hf-b", "chromedriver");
        // Redirect the browser's temporary files, so that they are removed with the lab.
        let driver = driver
            .arg("--port=9515")
            .env("TMPDIR", lab.scratch("."))
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let mut browser = Browser {
            driver: driver.spawn().expect("cannot start chromedriver"),
            session: String::new(),
        };
        let arguments = ["--headless=new", "--no-sandbox", "--disable-gpu", WINDOW];
        let options = json!({ "goog:chromeOptions": { "args": arguments } });
        let request = json!({ "capabilities": { "alwaysMatch": options } });
        wait_for("the browser to start", 60, || {
            let response = post(DRIVER, &request);
            browser.session = response["sessionId"].as_str().unwrap_or_default().into();
            !browser.session.is_empty()
        });
        browser.command("url", &json!({ "url": PAGE }));
        browser
    }

    fn command(&self, endpoint: &str, command: &Value) -> Value {
        post(&format!("{DRIVER}/{}/{endpoint}", self.session), command)
    }

    fn evaluate(&self, script: &str) -> Value {
        self.command("execute/sync", &json!({ "script": format!("return {script}"), "args": [] }))
    }

    fn wait_for(&self, id: &str, text: &str) {
        wait_for(&format!("'{text}' on the page"), 30, || {
            let found = self.evaluate(&format!("document.getElementById('{id}').textContent"));
            found.as_str().is_some_and(|found| found.contains(text))
        });
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let mut delete_session = curl("DELETE", &format!("{DRIVER}/{}", self.session));
        let _result = delete_session.output();
        let _result = self.driver.kill();
        let _result = self.driver.wait();
    }
}

fn curl(method: &str, url: &str) -> Command {
    let mut curl = in_namespace("hf-b", "curl");
    curl.args(["--silent", "--max-time", "60", "--request", method, url]);
    curl
}

/// Sends a WebDriver request and returns the response value, or null if the driver does not respond.
fn post(url: &str, body: &Value) -> Value {
    let output =
        curl("POST", url).args(["--data", &body.to_string()]).output().expect("cannot run curl");
    let response: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    response["value"].clone()
}

#[test]
#[ignore = "requires a browser"]
fn page_shows_a_takeover_as_it_happens() {
    let _alone = harness::run_alone();
    let lab = Lab::up().set("LAB_EXTRA", "[metrics]\nlisten = \"127.0.0.1:9464\"\n");
    lab.run(&["start"]);
    let clients = ["echo", "--target", ECHO, "-n", "5", "--interval", "10", "--duration", "20"];
    let clients = lab.probe(&clients);
    let browser = Browser::open(&lab);
    browser.wait_for("role", "backup");
    browser.wait_for("sync", "in sync: a, b");
    browser.wait_for("services", "echo");
    let fits = browser.evaluate("document.documentElement.scrollWidth <= window.innerWidth");
    assert_eq!(fits, true, "the page should fit the width of a phone screen");
    lab.run(&["kill", "a"]);
    browser.wait_for("role", "serving clients");
    browser.wait_for("sync", "not in sync");
    browser.wait_for("events", "took_over");
    browser.wait_for("throughput", "bit/s");
    browser.wait_for("packets", "/s");
    browser.wait_for("workers", " %");
    // Only a logarithmic axis has grid lines that are a factor of ten apart.
    browser.wait_for("latency-chart", "10 µs100 µs");
    browser.wait_for("problems", "Peer a is unreachable");
    browser.wait_for("throughput-chart", "takeover");
    lab.run(&["start", "a"]);
    browser.wait_for("sync", "in sync: ");
    browser.wait_for("peers", "backup");
    browser.wait_for("problems", "No problems");
    clients.must_succeed();
}
