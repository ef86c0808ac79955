//! A panic in the code under test is a finding: its message goes into the world's report, not to the terminal.

use std::cell::RefCell;
use std::panic;

thread_local! {
    static LAST: RefCell<String> = const { RefCell::new(String::new()) };
}

/// From now on, stores the message of any thread's panic for [`last`].
pub fn capture() {
    panic::set_hook(Box::new(|info| LAST.set(info.to_string())));
}

/// What this thread last panicked with.
#[must_use]
pub fn last() -> String {
    LAST.with_borrow(Clone::clone)
}
