//! Tests of the validation rules for offer operations.

use super::*;
use crate::testing::{create, destroy, grow, reserve, reserved, resources, shared, shrink, volume};

fn as_operator(operation: &Operation) -> Result<CheckedOperation, String> {
    super::validate_operation(operation, Requester::Operator { principal: None })
        .map_err(|rejection| rejection.reason)
}

#[test]
fn invalid_volumes_are_rejected() {
    let with = |change: &dyn Fn(&mut Resource)| {
        let mut resource = volume(10, "web", "v");
        change(&mut resource);
        as_operator(&create(vec![resource]))
    };
    assert!(with(&|_| {}).is_ok());
    let disk = |resource: &mut Resource| resource.disk.clone().unwrap();
    let reason = |result: Result<CheckedOperation, String>| result.unwrap_err();
    assert!(reason(with(&|resource| resource.disk = None)).contains("disk.persistence"));
    assert!(
        reason(with(&|resource| {
            let mut disk = disk(resource);
            disk.persistence.as_mut().unwrap().id = Some("a/b".to_owned());
            resource.disk = Some(disk);
        }))
        .contains("disk.persistence.id")
    );
    assert!(
        reason(with(&|resource| {
            let mut disk = disk(resource);
            disk.volume = None;
            resource.disk = Some(disk);
        }))
        .contains("disk.volume")
    );
    assert!(
        reason(with(&|resource| {
            let mut disk = disk(resource);
            disk.volume.as_mut().unwrap().host_path = Some("/etc".to_owned());
            resource.disk = Some(disk);
        }))
        .contains("host_path")
    );
    assert!(
        reason(with(&|resource| resource.revocable = Some(tepui_proto::v1::resource::RevocableInfo {})))
            .contains("revocable")
    );
    for path in ["", ".", "/etc/x", "../../etc", "a/../../b"] {
        let error = reason(with(&|resource| {
            resource.disk.as_mut().unwrap().volume.as_mut().unwrap().container_path = Some(path.to_owned());
        }));
        assert!(error.contains("volume.container_path"), "{path}: {error}");
    }
    // A volume with an invalid path, created by an older version, can still be destroyed.
    let mut old = volume(10, "web", "v");
    old.disk.as_mut().unwrap().volume.as_mut().unwrap().container_path = Some("/etc/x".to_owned());
    assert!(as_operator(&destroy(vec![old])).is_ok());
    let twice = create(vec![volume(10, "web", "v"), volume(20, "web", "v")]);
    assert!(reason(as_operator(&twice)).contains("twice"));
}

/// Returns a 10 MB volume on a disk of this source type, and 5 MB more of that disk.
fn on_source(kind: disk_info::source::Type) -> (Resource, Resource) {
    use disk_info::{Source, source};
    let mut volume = volume(10, "web", "v");
    let path = (kind == source::Type::Path).then(|| source::Path { root: Some("/a".to_owned()) });
    let source = Source { r#type: Some(kind as i32), path, ..Default::default() };
    volume.disk.as_mut().unwrap().source = Some(source);
    let mut more = reserved("disk:5", &["web"]).remove(0);
    more.disk = without_volume(&volume).disk;
    (volume, more)
}

#[test]
fn volumes_can_be_created_on_any_disk_but_resized_only_on_divisible_ones() {
    use disk_info::source::Type;
    for kind in [Type::Path, Type::Mount, Type::Block, Type::Raw] {
        let (volume, more) = on_source(kind);
        let created = as_operator(&create(vec![volume.clone()])).unwrap();
        assert_eq!(created.consumed[0].disk, more.disk, "the disk source is preserved");
        assert!(as_operator(&destroy(vec![volume.clone()])).is_ok());
        let results = [as_operator(&grow(volume.clone(), more)), as_operator(&shrink(volume, 1.0))];
        for result in results {
            assert_eq!(result.is_ok(), kind == Type::Path, "{result:?}");
            assert!(result.err().is_none_or(|reason| reason.contains("resized")));
        }
    }
}

#[test]
fn resizing_needs_an_unshared_volume_and_a_matching_disk() {
    let data = volume(10, "web", "v");
    let more = |text: &str, roles: &[&str]| reserved(text, roles).remove(0);
    let grown = as_operator(&grow(data.clone(), more("disk:5", &["web"]))).unwrap();
    assert!(!grown.usable, "later operations of the call cannot use it");
    assert_eq!(grown.converted, [volume(15, "web", "v")]);
    let shrunk = as_operator(&shrink(data.clone(), 4.0)).unwrap();
    assert!(!shrunk.usable);
    assert_eq!(shrunk.converted, [volume(6, "web", "v"), more("disk:4", &["web"])]);
    let none = Resource { scalar: Some(Scalar { value: Some(0.0) }), ..more("disk:1", &["web"]) };
    let both = shared(data.clone());
    let mut provided = data.clone();
    provided.provider_id = Some(tepui_proto::v1::ResourceProviderId { value: Some("p".to_owned()) });
    let mut revocable = more("disk:5", &["web"]);
    revocable.reservations.clear();
    revocable.revocable = Some(tepui_proto::v1::resource::RevocableInfo {});
    let flaws = [
        (grow(data.clone(), none), "empty"),
        (grow(data.clone(), more("disk:5", &["db"])), "kind and reservation"),
        (grow(data.clone(), more("disk:5", &["web", "web/a"])), "kind and reservation"),
        (grow(data.clone(), more("mem:5", &["web"])), "kind and reservation"),
        (grow(data.clone(), revocable), "kind and reservation"),
        (grow(more("disk:5", &["web"]), more("disk:5", &["web"])), "not a volume"),
        (grow(both.clone(), more("disk:5", &["web"])), "shared"),
        (grow(provided.clone(), more("disk:5", &["web"])), "resource provider"),
        (shrink(data.clone(), 0.0), "not positive"),
        (shrink(data.clone(), -1.0), "not positive"),
        (shrink(data.clone(), 0.0004), "not positive"),
        (shrink(data.clone(), f64::NAN), "not positive"),
        (shrink(data.clone(), 10.0), "leaves nothing"),
        (shrink(data.clone(), 10.0004), "leaves nothing"),
        (shrink(data, 11.0), "leaves nothing"),
        (shrink(both, 1.0), "shared"),
        (shrink(provided, 1.0), "resource provider"),
    ];
    for (operation, expected) in flaws {
        let reason = as_operator(&operation).unwrap_err();
        assert!(reason.contains(expected), "{expected}: {reason}");
    }
}

/// Builds a framework with this principal and these capabilities. `as_framework` uses it with role `web`.
fn framework(principal: Option<&str>, capabilities: &[Capability]) -> FrameworkRecord {
    let mut info = crate::testing::framework_info("f");
    info.principal = principal.map(str::to_owned);
    let capability =
        |kind: &Capability| tepui_proto::v1::framework_info::Capability { r#type: Some(*kind as i32) };
    info.capabilities = capabilities.iter().map(capability).collect();
    FrameworkRecord { info: Some(info), ..Default::default() }
}

fn as_framework(record: &FrameworkRecord, operation: &Operation) -> Result<CheckedOperation, String> {
    super::validate_operation(operation, Requester::Framework { record, role: "web" })
        .map_err(|error| error.reason)
}

#[test]
fn frameworks_reserve_for_their_role_and_with_their_principal() {
    let all = [Capability::ReservationRefinement, Capability::SharedResources];
    let (anonymous, me) = (framework(None, &all), framework(Some("me"), &all));
    let with_principal = |roles: &[&str], principal: Option<&str>| {
        let mut list = reserved("cpus:1", roles);
        list[0].reservations.last_mut().unwrap().principal = principal.map(str::to_owned);
        reserve(list)
    };
    assert!(as_framework(&anonymous, &with_principal(&["web"], None)).is_ok());
    assert!(
        as_framework(&anonymous, &with_principal(&["web"], Some("anybody"))).is_ok(),
        "no principal to compare with"
    );
    assert!(as_framework(&me, &with_principal(&["web"], Some("me"))).is_ok());
    assert!(as_framework(&me, &with_principal(&["web"], None)).unwrap_err().contains("principal 'me'"));
    assert!(as_framework(&me, &with_principal(&["web"], Some("you"))).unwrap_err().contains("'you'"));
    assert!(as_framework(&anonymous, &with_principal(&["*"], None)).unwrap_err().contains("'*'"));
    assert!(as_framework(&anonymous, &with_principal(&["db"], None)).unwrap_err().contains("role 'db'"));
    assert!(
        as_framework(&anonymous, &with_principal(&["web", "web/a"], None))
            .unwrap_err()
            .contains("role 'web/a'")
    );
    assert!(
        as_framework(&anonymous, &with_principal(&["a", "web"], None)).unwrap_err().contains("below 'a'")
    );
    let mut elsewhere = with_principal(&["web"], None);
    elsewhere.reserve.as_mut().unwrap().resources[0].allocation_info =
        Some(tepui_proto::v1::resource::AllocationInfo { role: Some("db".to_owned()) });
    assert!(as_framework(&anonymous, &elsewhere).unwrap_err().contains("allocated to role 'db'"));
    assert!(as_operator(&elsewhere).unwrap_err().contains("allocated"));
    let mut over = with_principal(&["web"], None);
    over.reserve.as_mut().unwrap().source = reserved("cpus:1", &["web"]);
    assert!(as_framework(&anonymous, &over).unwrap_err().contains("'reserve.source'"));
    assert!(
        as_framework(&anonymous, &reserve(vec![volume(1, "web", "v")])).unwrap_err().contains("is a volume")
    );
    let fixed = resources("cpus(web):1");
    assert!(
        as_framework(&anonymous, &reserve(fixed.clone())).unwrap_err().contains("not dynamically reserved")
    );
    // Any dynamic reservation can be unreserved, regardless of its principal, unless it is a volume.
    let foreign = with_principal(&["web"], Some("you")).reserve.unwrap().resources;
    assert!(as_framework(&me, &crate::testing::unreserve(foreign)).is_ok());
    for (list, expected) in [
        (fixed, "not dynamically reserved"),
        (resources("cpus:1"), "not dynamically reserved"),
        (vec![volume(1, "web", "v")], "destroyed first"),
        (Vec::new(), "empty"),
    ] {
        let reason = as_framework(&me, &crate::testing::unreserve(list)).unwrap_err();
        assert!(reason.contains(expected), "{expected}: {reason}");
    }
    // A framework without the capability cannot use refined reservations.
    let old = framework(None, &[]);
    let refined = crate::testing::unreserve(reserved("cpus:1", &["a", "web"]));
    assert!(as_framework(&old, &refined).is_err());
    let refined = crate::testing::unreserve(reserved("cpus:1", &["web", "web/a"]));
    assert!(as_framework(&old, &refined).unwrap_err().contains("RESERVATION_REFINEMENT"));
    assert!(as_framework(&anonymous, &refined).is_ok());
}

#[test]
fn volumes_need_the_frameworks_principal_and_sharing_needs_the_capability() {
    let all = [Capability::SharedResources];
    let (me, old) = (framework(Some("me"), &all), framework(None, &[]));
    let with_principal = |principal: Option<&str>| {
        let mut resource = volume(10, "web", "v");
        resource.disk.as_mut().unwrap().persistence.as_mut().unwrap().principal =
            principal.map(str::to_owned);
        resource
    };
    assert!(as_framework(&me, &create(vec![with_principal(Some("me"))])).is_ok());
    assert!(as_framework(&me, &create(vec![with_principal(None)])).unwrap_err().contains("principal 'me'"));
    assert!(as_framework(&me, &create(vec![with_principal(Some("you"))])).unwrap_err().contains("'you'"));
    assert!(as_framework(&old, &create(vec![with_principal(Some("you"))])).is_ok());
    assert!(as_framework(&me, &create(vec![shared(with_principal(Some("me")))])).is_ok());
    assert!(
        as_framework(&old, &create(vec![shared(with_principal(None))]))
            .unwrap_err()
            .contains("SHARED_RESOURCES")
    );
    let mut read_only = with_principal(None);
    read_only.disk.as_mut().unwrap().volume.as_mut().unwrap().mode =
        Some(tepui_proto::v1::volume::Mode::Ro as i32);
    assert!(as_framework(&old, &create(vec![read_only.clone()])).unwrap_err().contains("not RW"));
    assert!(as_framework(&old, &destroy(vec![read_only])).unwrap_err().contains("not RW"));
}

#[test]
fn agent_resources_must_not_include_dynamic_reservations_or_volumes() {
    assert!(validate_agent_resources("r", &resources("cpus:1;cpus(web):2")).is_ok());
    assert!(validate_agent_resources("r", &reserved("cpus:1", &["web"])).unwrap_err().reason.contains("'r'"));
    assert!(validate_agent_resources("r", &[volume(1, "web", "v")]).is_err());
}
