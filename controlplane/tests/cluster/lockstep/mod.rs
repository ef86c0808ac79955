//! Tests in which every datagram takes exactly one step, and the test sets the workers' reports.

mod decisions;
mod last_release;
mod pair;
mod quorum;
mod rollout;
