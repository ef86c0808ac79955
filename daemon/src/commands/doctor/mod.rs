//! `holdfast doctor`: finds problems that would prevent a node from running well on this machine.
//!
//! Each module checks one area and reports findings. Only [`fix`] modifies the system. The focus is on setup errors
//! that are otherwise silent: hugepages, driver binding, and offloads on a veth peer.

mod cpu;
mod devices;
mod dpdk;
mod fast_path;
mod finding;
mod firewall;
mod fix;
mod flooding;
mod host_mode;
mod memory;
mod network;
mod offloads;
mod permissions;
mod process;
mod propose;
mod register;
mod routed;

use std::{io::Write, process::ExitCode};

use anyhow::Context;
use config::NodeConfig;
use serde::Serialize;

use crate::machine::system::System;
use crate::output;
use crate::{cli::DoctorArgs, exit, machine};
use finding::{Finding, Report, Severity};

/// Checks the machine, including the requirements of the configuration if one is given.
pub fn doctor(args: &DoctorArgs) -> anyhow::Result<ExitCode> {
    let mut remarks = Vec::new();
    let config = args.config.as_ref().map(|path| config::load(path, &mut remarks)).transpose();
    output::warnings::print(&remarks);
    let config = config.context("invalid configuration")?;
    let system = System::default();
    let mut report = Report::default();
    let done = match (&args.config, &config) {
        (Some(path), Some(config)) if args.fix => {
            Some(fix::fix(path, config, &args.take, &system, &mut report)?)
        }
        _ => None,
    };
    run_checks(config.as_ref(), &system, &mut report);
    let lines = match config {
        Some(_) => None,
        None => propose::suggest_config(&system, &mut report),
    };
    if let (Some(path), Some(config)) = (&args.config, &config) {
        process::secrets(path, config, &mut report);
        let fixes = report.findings.iter_mut().filter_map(|finding| finding.fix.as_mut());
        fixes.for_each(|fix| *fix = machine::with_config_path(fix, path));
    }
    let text = if args.json {
        let summary = Summary::new(&report, done.as_deref(), lines.as_deref());
        serde_json::to_string_pretty(&summary)? + "\n"
    } else {
        let done = done.iter().flatten().map(|done| format!("done    {done}\n"));
        done.collect::<String>() + &render(&report, config.is_some(), lines.as_deref())
    };
    output::stdout().write_all(text.as_bytes())?;
    let failed = report.count(Severity::Error) > 0;
    Ok(ExitCode::from(if failed { exit::PROBLEM } else { 0 }))
}

fn run_checks(config: Option<&NodeConfig>, system: &System, report: &mut Report) {
    permissions::check(config, system, report);
    dpdk::libraries(config, report);
    memory::hugepages(config, system, report);
    cpu::clock_source(system, report);
    cpu::cores(config, system, report);
    if let Some(config) = config {
        for issue in &config.nonfatal {
            let message = format!("line {}: {}: {}", issue.line, issue.key, issue.message);
            report.error("configuration", message, &issue.hint);
        }
        memory::available(config, system, report);
        if let Some(host) = &config.node.host {
            host_mode::network(config, host, system, report);
            fast_path::check(config, host, system, report);
            routed::check(config, host, system, report);
        } else {
            devices::ports(config, system, report);
            offloads::lan(config, system, report);
            flooding::lan(config, system, report);
            network::addresses(config, system, report);
            network::peer(config, system, report);
            firewall::bypassed(system, report);
        }
        register::voter(config, report);
        register::etcd(config, report);
        process::admin_socket(config, report);
    }
}

#[derive(Serialize)]
struct Summary<'a> {
    /// The changes made by `--fix`.
    #[serde(skip_serializing_if = "Option::is_none")]
    done: Option<&'a [String]>,
    errors: usize,
    warnings: usize,
    findings: &'a [Finding],
    /// Suggested `node.toml` tables for this machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    lines: Option<&'a str>,
}

impl<'a> Summary<'a> {
    fn new(report: &'a Report, done: Option<&'a [String]>, lines: Option<&'a str>) -> Self {
        Self {
            done,
            errors: report.count(Severity::Error),
            warnings: report.count(Severity::Warning),
            findings: &report.findings,
            lines,
        }
    }
}

fn render(report: &Report, with_config: bool, lines: Option<&str>) -> String {
    let mut text = String::new();
    for finding in &report.findings {
        let (label, area, message) = (finding.severity.label(), finding.area, &finding.message);
        text.push_str(&format!("{label:7} {area}: {message}\n"));
        for line in finding.fix.iter().flat_map(|fix| fix.lines()) {
            text.push_str(&format!("          -> {line}\n"));
        }
    }
    let (errors, warnings) = (report.count(Severity::Error), report.count(Severity::Warning));
    text.push_str(&match (errors, warnings) {
        (0, _) if !with_config && lines.is_none() => {
            "\nThis machine does not have enough free ports for an appliance; `holdfast init` sets up host mode.\n".to_owned()
        }
        (0, 0) => "\nNo problems found.\n".to_owned(),
        (0, _) => format!("\nA node can run; warnings: {warnings}.\n"),
        _ => format!("\nA node cannot run yet; errors: {errors}, warnings: {warnings}.\n"),
    });
    if let Some(lines) = lines {
        let heading = "Suggested [node], [node.lan] and [node.link] tables for node.toml:";
        text.push_str(&format!("\n{heading}\n\n{lines}\n"));
    }
    if !with_config {
        text.push_str(
            "Pass the configuration file with -c to also check the node's devices and addresses.\n",
        );
    }
    text
}
