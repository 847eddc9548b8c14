//! Operator calls on the stores that roles share: role policies, queued requests, dismissals and the removal of
//! drivers. Also words the errors of the bounds that `apply` enforces.

use tepui_proto::registers::QUEUED_REQUEST_PREFIX;
use tepui_proto::tepui::operator::{DriverSpec, RolePolicy};
use tepui_proto::text;

use crate::authorization::{Action, Object, Requirement, Verdict, driver_base_name, driver_requirements};
use crate::master::access::{Subject, authorize};
use crate::master::{Context, Outbox};
use crate::registry::{
    DismissFailures, MAX_KEY_BYTES, MAX_REGISTER_BYTES, Operation, QueueRequest, Registry, RemoveDriver,
    is_policy_role,
};
use crate::validation::{Rejection, RejectionKind};

/// A proposed call, with the name of its driver.
#[derive(Debug)]
pub(crate) enum StoreCall {
    SetRolePolicy,
    QueueRequest(String),
    RemoveDriver(String),
    DismissFailures,
}

pub(crate) fn plan_role_policy(
    cx: &Context,

    policy: RolePolicy,
) -> Result<(Operation, StoreCall), Rejection> {
    if !is_policy_role(policy.role()) {
        return Err(Rejection::new(format!(
            "'{}' is not a valid top-level role; a nested role follows the policy of its top-level role",
            text::truncate(policy.role(), 255)
        )));
    }
    cx.validate_listed_roles("policy", [policy.role()])?;

    // A policy that sets nothing is removed, so a flag that is off must not be stored.
    let policy = RolePolicy {
        preemptible: policy.preemptible.filter(|is_set| *is_set),
        shared_routes: policy.shared_routes.filter(|is_set| *is_set),
        ..policy
    };
    Ok((Operation::SetRolePolicy(policy), StoreCall::SetRolePolicy))
}

pub(crate) fn plan_queued_request(call: QueueRequest) -> Result<(Operation, StoreCall), Rejection> {
    let max_key_bytes = MAX_KEY_BYTES - QUEUED_REQUEST_PREFIX.len();
    if !(1..=max_key_bytes).contains(&call.key.len()) {
        return Err(Rejection::new(format!("'queue_request.key' must have 1 to {max_key_bytes} bytes")));
    }
    if call.body.as_ref().is_some_and(|body| body.len() > MAX_REGISTER_BYTES) {
        return Err(Rejection::new(format!("'queue_request.body' has more than {MAX_REGISTER_BYTES} bytes")));
    }

    let pending = StoreCall::QueueRequest(call.name.clone());
    Ok((Operation::QueueRequest(call), pending))
}

pub(crate) fn plan_driver_removal(
    cx: &Context,
    out: &mut Outbox,

    name: String,
    principal: Option<&str>,
) -> Result<(Operation, StoreCall), Rejection> {
    let driver = cx.registry.driver(&name).cloned().ok_or_else(|| describe_unknown_driver(&name))?;
    let requirements = [(Action::ManageDrivers, Object::driver(&driver))];
    authorize(cx, out, &Subject::authenticated(principal), ("the removal of driver", &name), &requirements)?;

    let remove = RemoveDriver { name: name.clone(), submitter: driver.principal().map(str::to_owned) };
    Ok((Operation::RemoveDriver(remove), StoreCall::RemoveDriver(name)))
}

pub(crate) fn plan_dismissal(
    cx: &Context,
    out: &mut Outbox,

    call: DismissFailures,
    principal: Option<&str>,
) -> Result<(Operation, StoreCall), Rejection> {
    let name = call.name.as_str();
    let driver = cx.registry.driver(name).cloned().ok_or_else(|| describe_unknown_driver(name))?;
    let requirements = [(Action::ManageDrivers, Object::driver(&driver))];
    authorize(cx, out, &Subject::authenticated(principal), ("a dismissal for driver", name), &requirements)?;

    Ok((Operation::DismissFailures(call), StoreCall::DismissFailures))
}

/// Adds to the denial of a submission that another owner's driver holds its name, if that is the only cause.
pub(crate) fn explain_held_name(
    cx: &Context,
    denial: Rejection,
    spec: &DriverSpec,
    principal: Option<&str>,
) -> Rejection {
    let subject = Subject::authenticated(principal);
    let is_denied = |requirements: &[Requirement<'_>]| {
        subject.review(&cx.config, &cx.registry, requirements, Verdict::Deny).is_some()
    };
    if is_denied(&driver_requirements(spec)) {
        return denial;
    }

    let holder = cx.registry.drivers.values().find(|driver| {
        driver_base_name(driver.name()) == driver_base_name(spec.name())
            && is_denied(&[(Action::ManageDrivers, Object::driver(driver))])
    });
    let Some(holder) = holder else { return denial };

    let name = holder.name();
    let state = if holder.has_ended() {
        format!(
            "has terminated, but keeps its name and its state until its owner or an administrator runs `tepui \
             kill-driver {name} --remove`"
        )
    } else {
        "has not terminated".to_owned()
    };
    let reason = format!(
        "choose another name: all roles share the names of drivers, and another owner's driver '{name}' {state} \
         ({})",
        denial.reason
    );
    Rejection::with_kind(denial.kind, reason)
}

pub(crate) fn describe_unknown_driver(name: &str) -> Rejection {
    Rejection::with_kind(RejectionKind::NotFound, format!("there is no driver named '{name}'"))
}

/// Returns the error for a driver that its top-level role has no room for.
pub(crate) fn describe_driver_bound(registry: &Registry, role: &str) -> String {
    let count = registry.count_role_drivers(role);
    let bound = registry.role_driver_bound(role).unwrap_or_default();
    format!(
        "role '{role}' has {count} drivers that have not terminated or that retain their registers, and its bound is \
         {bound}; remove one with `tepui kill-driver NAME --remove`, or ask an administrator to run `tepui policy set \
         {role} --drivers COUNT`"
    )
}

/// Returns the error for a write to the registers of this driver that its role has no room for.
pub(crate) fn describe_register_bound(registry: &Registry, driver: &str) -> String {
    let role = registry.driver(driver).map_or("", |driver| driver.top_level_role());
    let used = registry.measure_role_registers(role);
    let bound = registry.role_register_bound(role).unwrap_or_default();
    format!(
        "the registers of role '{role}' take {used} bytes of the shared space, and this write exceeds its bound of \
         {bound}; delete registers, or ask an administrator to run `tepui policy set {role} --register-size SIZE`"
    )
}
