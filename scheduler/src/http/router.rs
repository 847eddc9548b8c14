//! Request dispatcher: authenticates each request, calls its route's handler, then counts the response and compresses
//! it if the client accepts gzip.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use hyper::{Method, StatusCode};
use tepui_http::{HttpError, response};

use crate::http::api::maintenance::MachineEndpoint;
use crate::http::api::{
    agent_link, artifacts, backup, batch_api, diagnostics, events, files, maintenance, masters, operator_api,
    resources, sandbox, scheduler_api, tepui_api,
};
use crate::http::legacy::{self, teardown};
use crate::http::middleware::{auth, gzip, redirect};
use crate::http::response::render;
use crate::http::route::{self, LegacyRead, Route};
use crate::http::{App, dashboard, metrics};

/// Returns the whole public API as one service.
pub(crate) fn router(app: Arc<App>) -> Router {
    // One fallback instead of axum routes: Mesos matches by longest prefix, and its handlers check the method.
    Router::new().fallback(dispatch).with_state(app)
}

async fn dispatch(State(app): State<Arc<App>>, request: Request) -> Response {
    let route = route::find(request.uri().path());
    let gzip = gzip::is_accepted(request.headers());
    let mut response = match route {
        Some(route) => handle(&app, route, request).await.unwrap_or_else(IntoResponse::into_response),
        None => HttpError::not_found("no such endpoint; see /help").into_response(),
    };
    masters::add_header(&app, route, &mut response);
    app.metrics.count_response(response.status());
    if gzip { gzip::compress_response(&app, response).await } else { response }
}

async fn handle(app: &Arc<App>, route: Route, request: Request) -> Result<Response, HttpError> {
    let registry = || app.read_view().registry;
    let principal = match auth::authenticate(&app.authentication, registry, route.realm(), request.headers())
    {
        Err(challenge) if matches!(route, Route::TepuiOperator) => {
            return Box::pin(tepui_api::handle_unauthenticated(app, request, challenge)).await;
        }
        result => result?,
    };
    // Large handler futures are boxed; otherwise every request's future would be as big as the largest.
    match route {
        Route::Scheduler => Box::pin(scheduler_api::handle(app, request, principal)).await,
        Route::SchedulerBatch => Box::pin(batch_api::handle(app, request, principal)).await,
        Route::Operator => Box::pin(operator_api::handle(app, request, principal)).await,
        Route::AgentLink => Box::pin(agent_link::handle(app, request)).await,
        Route::TepuiOperator => Box::pin(tepui_api::handle(app, request, principal)).await,
        Route::Artifacts => Box::pin(artifacts::handle(app, request)).await,
        Route::Backup => backup::handle(app, request.method()).await,
        Route::Sandbox => Box::pin(sandbox::handle(app, request.method(), request.uri().query())).await,
        Route::Teardown => Box::pin(teardown::handle(app, request, principal)).await,
        Route::Resources(endpoint) => Box::pin(resources::handle(app, endpoint, request, principal)).await,
        Route::Events => events::handle(app, &request),
        Route::Masters => masters::handle(app, &request),
        Route::Health => Ok(response::empty(StatusCode::OK)),
        Route::Version => Ok(legacy::handle_version(app, &request)),
        Route::Redirect => Ok(redirect::handle(&app.role.borrow(), &app.info.api_address)),
        Route::Metrics => {
            let (text, _) = render::to_bytes(app, metrics::render).await?;
            Ok(response::body(metrics::CONTENT_TYPE, text))
        }
        Route::MetricsSnapshot => legacy::handle_metrics(app, request).await,
        Route::Machines(MachineEndpoint::Schedule) if request.method() == Method::GET => {
            legacy::handle(app, LegacyRead::MaintenanceSchedule, request).await
        }
        Route::Machines(endpoint) => Box::pin(maintenance::handle(app, endpoint, request, principal)).await,
        Route::Diagnostics(endpoint) => diagnostics::handle(app, endpoint, request).await,
        Route::Files(files) => files::handle(app, files, request).await,
        Route::Legacy(endpoint) => legacy::handle(app, endpoint, request).await,
        Route::Setting(setting) => Box::pin(legacy::settings::handle(app, setting, request, principal)).await,
        Route::Asset(asset) => Ok(dashboard::serve_asset(asset)),
    }
}
