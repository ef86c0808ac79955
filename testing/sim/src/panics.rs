//! Captures panics in the code under test, so that they appear in the world's report instead of on the terminal.

use std::cell::RefCell;
use std::panic;

thread_local! {
    static LAST: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Installs a hook that stores each thread's panic message for [`last`].
pub fn capture() {
    panic::set_hook(Box::new(|info| LAST.set(info.to_string())));
}

/// Returns the message of this thread's most recent panic.
#[must_use]
pub fn last() -> String {
    LAST.with_borrow(Clone::clone)
}
