//! The example traces of RFC 8448.
