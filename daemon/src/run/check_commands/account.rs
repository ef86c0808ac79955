//! Starts programs as an unprivileged user, without depending on a directory service.
//!
//! Changing the user here would need a `fork`, which write-protects all memory of the poll loops. `setpriv` cannot do it
//! either, because it looks up even a numeric ID as a name. So a program inherits its groups from the calling thread,
//! and `unshare`, which takes only numbers, sets its user.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::process::Command;
use std::sync::{LazyLock, Mutex, PoisonError};

use anyhow::Context;
use nix::unistd::{User, getgrouplist};
use rustix::process::{DumpableBehavior, Gid, dumpable_behavior, geteuid, set_dumpable_behavior};
use rustix::thread::{set_thread_groups, set_thread_res_gid};

/// A program would otherwise inherit the node's protection from the OOM killer.
const RESET_OOM_SCORE: [&str; 4] = ["/usr/bin/choom", "-n", "0", "--"];
const CONFINE: [&str; 5] =
    ["/usr/bin/setpriv", "--no-new-privs", "--inh-caps=-all", "--pdeathsig=KILL", "--"];

static ACCOUNTS: Mutex<BTreeMap<String, Account>> = Mutex::new(BTreeMap::new());
static CAN_RESET_OOM_SCORE: LazyLock<bool> = LazyLock::new(|| {
    command(&RESET_OOM_SCORE).arg("true").output().is_ok_and(|output| output.status.success())
});

#[derive(Clone)]
pub struct Account {
    uid: u32,
    gid: Gid,
    groups: Vec<Gid>,
}

impl Account {
    /// Looks up a user, unless this process has found it before.
    pub fn named(name: &str) -> anyhow::Result<Account> {
        let accounts = || ACCOUNTS.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(account) = accounts().get(name) {
            return Ok(account.clone());
        }

        let user =
            User::from_name(name)?.filter(|user| !user.uid.is_root()).with_context(|| {
                format!(
                    "invalid node.check_run_as {name:?}: expected an existing user other than root"
                )
            })?;
        let groups = getgrouplist(&CString::new(name)?, user.gid)?;
        let account = Account {
            uid: user.uid.as_raw(),
            gid: Gid::from_raw(user.gid.as_raw()),
            groups: groups.iter().map(|group| Gid::from_raw(group.as_raw())).collect(),
        };
        accounts().insert(name.into(), account.clone());
        Ok(account)
    }

    /// Returns a command that runs its arguments as this user. The calling thread permanently takes the user's groups,
    /// and must itself spawn the command.
    pub fn command(&self) -> anyhow::Result<Command> {
        let uid = self.uid.to_string();
        let mut words = Vec::new();
        if *CAN_RESET_OOM_SCORE {
            words.extend(RESET_OOM_SCORE);
        }
        if geteuid().is_root() {
            self.adopt_groups()
                .context("cannot take the groups of node.check_run_as, which needs CAP_SETGID")?;
            words.extend(["/usr/bin/unshare", "--setuid", &uid, "--"]);
        }
        words.extend(CONFINE);
        Ok(command(&words))
    }

    fn adopt_groups(&self) -> rustix::io::Result<()> {
        // A new group ID disables core dumps for the whole process.
        let was_dumpable = dumpable_behavior()? == DumpableBehavior::Dumpable;
        set_thread_groups(&self.groups)?;
        set_thread_res_gid(self.gid, self.gid, self.gid)?;
        if was_dumpable {
            set_dumpable_behavior(DumpableBehavior::Dumpable)?;
        }
        Ok(())
    }
}

fn command(words: &[&str]) -> Command {
    let mut command = Command::new(words[0]);
    command.args(&words[1..]);
    command
}
