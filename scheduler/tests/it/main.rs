//! Integration tests with real in-process masters and real connections. They share one binary, so that it is linked
//! only once.

#[cfg(test)]
mod audit;
#[cfg(test)]
mod single;
#[cfg(test)]
mod support;
#[cfg(test)]
mod three;
