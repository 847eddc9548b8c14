//! Integration tests with real in-process masters and real connections. They share one binary, so that it is linked
//! only once.

#[cfg(test)]
mod consistency_check;
#[cfg(test)]
mod single_master;
#[cfg(test)]
mod support;
#[cfg(test)]
mod three_masters;
