//! The status page, as a browser shows it.

use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use crate::lab::{ECHO, Lab, in_namespace, wait_for};

/// What the browser has fetched the page with, and goes on with by itself.
const PAGE: &str = "http://127.0.0.1:9464/";
const DRIVER: &str = "http://127.0.0.1:9515/session";
/// As wide as a phone.
const WINDOW: &str = "--window-size=400,800";

/// A browser on the machine of node b, driven by WebDriver.
struct Browser {
    driver: Child,
    session: String,
}

impl Browser {
    fn open(lab: &Lab) -> Browser {
        let mut driver = in_namespace("hf-b", "chromedriver");
        // What the browser leaves ends with the lab.
        let driver = driver
            .arg("--port=9515")
            .env("TMPDIR", lab.scratch("."))
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let mut browser =
            Browser { driver: driver.spawn().expect("it starts"), session: String::new() };
        let arguments = ["--headless=new", "--no-sandbox", "--disable-gpu", WINDOW];
        let options = json!({ "goog:chromeOptions": { "args": arguments } });
        let request = json!({ "capabilities": { "alwaysMatch": options } });
        wait_for("a browser", 60, || {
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

/// What a WebDriver answers; null while it does not.
fn post(url: &str, body: &Value) -> Value {
    let output = curl("POST", url).args(["--data", &body.to_string()]).output().expect("curl runs");
    let response: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    response["value"].clone()
}

#[test]
#[ignore = "needs a browser"]
fn page_shows_a_takeover_as_it_happens() {
    let lab = Lab::up().set("LAB_EXTRA", "[metrics]\nlisten = \"127.0.0.1:9464\"\n");
    lab.run(&["start"]);
    let clients = ["echo", "--target", ECHO, "-n", "5", "--interval", "10", "--duration", "20"];
    let clients = lab.probe(&clients);
    let browser = Browser::open(&lab);
    browser.wait_for("role", "backup");
    browser.wait_for("sync", "in sync: a, b");
    browser.wait_for("services", "echo");
    let fits = browser.evaluate("document.documentElement.scrollWidth <= window.innerWidth");
    assert_eq!(fits, true, "a phone shows all of it");
    lab.run(&["kill", "a"]);
    browser.wait_for("role", "serves clients");
    browser.wait_for("sync", "not in sync");
    browser.wait_for("events", "took_over");
    browser.wait_for("throughput", "/s in");
    lab.run(&["start", "a"]);
    browser.wait_for("sync", "in sync: ");
    browser.wait_for("peers", "backup");
    clients.must_succeed();
}
