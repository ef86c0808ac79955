//! Tests of whole clusters of control planes, in the virtual time of one [`world::World`].
//!
//! A `lockstep` test sets the workers' reports and knows when each datagram arrives, so it can show one rule. A
//! `seeded` test repeats its faults with random timing, while the world checks the invariants.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod lockstep;
mod seeded;
mod world;
