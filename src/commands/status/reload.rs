//! The status lines on pending changes, files that differ, and reloads that have failed.

use controlplane::{MemberStatus, fields::FileState, status::ReloadStatus};

pub fn lines(member: &MemberStatus) -> Vec<String> {
    let mut lines =
        Vec::from_iter(member.reload.as_ref().map(|reload| pending_reload(reload, member.file)));
    let is_awaited =
        |name| member.reload.as_ref().is_some_and(|reload| reload.waits_for.contains(name));
    if member.file == FileState::Pending
        && member.peers.iter().any(|peer| is_awaited(&peer.name) && !peer.is_reachable())
    {
        lines.push("to stop waiting for a node that is down, run `holdfast reload --force`".into());
    }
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

fn pending_reload(reload: &ReloadStatus, file: FileState) -> String {
    let ReloadStatus { waits_for, differs_from, failure, keys, .. } = reload;
    let (waits, differs) = (waits_for.join(" and "), differs_from.join(" and "));
    let state = match (failure, waits_for.is_empty(), differs_from.is_empty()) {
        (Some(failure), ..) => format!("FAILED: {}", failure.replace("\n ", "")),
        (_, false, _) if file == FileState::Outdated => {
            "THIS NODE'S FILE IS OUTDATED and is ignored: update it, then run `holdfast reload`"
                .into()
        }
        (_, _, false) => format!(
            "{differs} loaded a different configuration: run `holdfast reload` to see the difference"
        ),
        (_, false, true) => format!(
            "waiting for {waits} to load the same configuration: run `holdfast reload` there, or correct this file"
        ),
        (_, true, true) => {
            "about to take effect, provided that a peer is running and not drained".into()
        }
    };
    match keys.split_at(keys.len().min(3)) {
        ([], _) => state,
        (shown, []) => format!("{state} (the file differs in {})", shown.join(", ")),
        (shown, more) => {
            format!("{state} (the file differs in {} and {} more)", shown.join(", "), more.len())
        }
    }
}
