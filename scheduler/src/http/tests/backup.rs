//! Tests of the backup endpoint's error responses.

use hyper::{Method, StatusCode};

use super::fixture::{Fixture, text};

#[tokio::test]
async fn backups_require_get_and_are_limited_in_number() {
    for fixture in [Fixture::leader(), Fixture::standby(Some("b:1")), Fixture::standby(None)] {
        let response = fixture.send(Method::POST, "/tepui/v1/backup", &[], "").await;
        assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED);
        // This replica has no files. Every master responds itself; none redirects.
        let response = fixture.get("/tepui/v1/backup").await;
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert!(text(response).await.contains("keeps nothing on disk"));
        let held = fixture.backup_permits.try_acquire_many(2).unwrap();
        let response = fixture.get("/tepui/v1/backup").await;
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert!(text(response).await.contains("2 backups are already in progress"));
        drop(held);
    }
}
