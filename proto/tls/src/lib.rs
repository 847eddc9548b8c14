//! TLS for Tepui.
