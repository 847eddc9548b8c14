//! Response headers that carry this master's clocks.

use std::sync::atomic::Ordering;

use axum::response::Response;
use hyper::header::HeaderValue;
use tepui_std_ext::clock::{self, PROPOSED_TIME_HEADER, TIME_HEADER};

use crate::clock::HOST_TIME_HEADER;
use crate::http::App;
use crate::http::route::Route;

/// Adds this master's times to a response. Masters follow a step at different moments, so clients hear only the leader.
pub(crate) fn add_headers(app: &App, route: Option<Route>, response: &mut Response) {
    let headers = response.headers_mut();
    match route {
        Some(Route::Health) => {
            headers.insert(HOST_TIME_HEADER, HeaderValue::from(clock::host_time().as_millis() as u64));
        }
        Some(Route::AgentLink | Route::Operator | Route::TepuiOperator | Route::View)
            if app.role.borrow().is_leader() => {}
        _ => return,
    }

    if let Some(time_ms) = clock::agreed_time_ms() {
        let is_confirmed = app.monitor.clocks.is_confirmed.load(Ordering::Relaxed);
        let name = if is_confirmed { TIME_HEADER } else { PROPOSED_TIME_HEADER };
        headers.insert(name, HeaderValue::from(time_ms));
    }
}
