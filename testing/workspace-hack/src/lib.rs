//! Cargo selects a dependency's features from only the packages that a command names, so
//! `cargo test -p CRATE` would rebuild many third-party crates. This empty crate is a
//! dev-dependency of the other crates, and requests all features that the workspace uses.
