//! The status lines on pending changes, files that differ, and reloads that have failed.

use controlplane::{MemberStatus, Outcome, fields::FileState};

pub fn lines(member: &MemberStatus) -> Vec<String> {
    let mut lines = Vec::from_iter(own_file(member));

    let withdrawn = member.reload.as_ref().and_then(|reload| reload.failure.as_ref());
    if let Some(error) = member.reload_error.as_ref().filter(|error| withdrawn != Some(error)) {
        lines.push(format!(
            "THE LAST RELOAD FAILED: {}",
            error.replace("\n ", "").replace('\n', "; ")
        ));
    }
    for peer in &member.peers {
        let name = &peer.name;
        match peer.file {
            FileState::InEffect => {}
            FileState::Pending => {
                lines.push(format!("{name} has loaded a change that is not in effect yet"))
            }
            FileState::Outdated => lines.push(format!(
                "THE FILE OF {name} IS OUTDATED: update it, then run `holdfast reload` there"
            )),
        }
        if peer.reload_failed {
            lines.push(format!("THE LAST RELOAD FAILED on {name}: see `holdfast status` there"));
        }
    }
    lines
}

fn own_file(member: &MemberStatus) -> Option<String> {
    let reload = member.reload.clone().unwrap_or_default();
    let state = match member.outcome.clone() {
        Outcome::InEffect | Outcome::Applying if member.reload.is_none() => return None,
        Outcome::InEffect | Outcome::Applying => "about to take effect".into(),
        Outcome::Waiting(reason) | Outcome::Blocked(reason)
            if member.file == FileState::Outdated =>
        {
            format!("THIS NODE'S FILE IS OUTDATED and is ignored: {reason}")
        }
        Outcome::Waiting(_) if !reload.differs_from.is_empty() => format!(
            "{} loaded a different configuration: run `holdfast reload` to see the difference",
            reload.differs_from.join(" and ")
        ),
        Outcome::Waiting(reason) => reason,
        Outcome::Blocked(reason) => format!("BLOCKED: {reason}"),
    };
    Some(with_keys(state.replace("\n ", ""), &reload.keys))
}

fn with_keys(state: String, keys: &[String]) -> String {
    match keys.split_at(keys.len().min(3)) {
        ([], _) => state,
        (shown, []) => format!("{state} (the file differs in {})", shown.join(", ")),
        (shown, more) => {
            format!("{state} (the file differs in {} and {} more)", shown.join(", "), more.len())
        }
    }
}
