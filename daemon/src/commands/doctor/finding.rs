//! The findings that `holdfast doctor` reports.

use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Ok,
    /// No action is required, or the check cannot be performed from this machine.
    Note,
    /// A node can run, but with reduced performance or safety.
    Warning,
    /// A node cannot start or cannot serve clients.
    Error,
}

impl Severity {
    /// Returns the label printed at the start of a report line.
    pub fn label(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Note => "note",
            Self::Warning => "WARNING",
            Self::Error => "ERROR",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub severity: Severity,
    /// The area that was checked, such as `hugepages`.
    pub area: &'static str,
    pub message: String,
    /// Commands or instructions that fix the problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
}

/// All findings, in the order they were reported.
#[derive(Debug, Default)]
pub struct Report {
    pub findings: Vec<Finding>,
}

impl Report {
    pub fn count(&self, severity: Severity) -> usize {
        self.findings.iter().filter(|finding| finding.severity == severity).count()
    }

    pub fn ok(&mut self, area: &'static str, message: impl Into<String>) {
        self.add(Severity::Ok, area, message.into(), None);
    }

    pub fn note(&mut self, area: &'static str, message: impl Into<String>) {
        self.add(Severity::Note, area, message.into(), None);
    }

    pub fn warn(&mut self, area: &'static str, message: impl Into<String>, fix: impl Into<String>) {
        self.add(Severity::Warning, area, message.into(), Some(fix.into()));
    }

    pub fn error(
        &mut self,
        area: &'static str,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) {
        self.add(Severity::Error, area, message.into(), Some(fix.into()));
    }

    fn add(
        &mut self,
        severity: Severity,
        area: &'static str,
        message: String,
        fix: Option<String>,
    ) {
        self.findings.push(Finding { severity, area, message, fix });
    }
}
