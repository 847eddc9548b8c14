//! Operator calls on the stores that roles share: role policies, queued requests, dismissals and the removal of
//! drivers. Also words the errors of the bounds that `apply` enforces.

use tepui_proto::registers::{MAX_QUEUED_REQUESTS, QUEUED_REQUEST_PREFIX};
use tepui_proto::tepui::operator::{DriverSpec, Response, RolePolicy, response};
use tepui_proto::text;

use crate::authorization::{Action, Object, Requirement, Verdict, driver_base_name, driver_requirements};
use crate::master::access::Subject;
use crate::master::core::Master;
use crate::master::effect::Reply;
use crate::master::input::RequestId;
use crate::master::proposals::Pending;
use crate::registry::{
    DismissFailures, MAX_KEY_BYTES, MAX_REGISTER_BYTES, Operation, Outcome, QueueRequest, Registry,
    RejectReason, RemoveDriver, is_policy_role,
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

impl Master {
    pub(crate) fn on_set_role_policy(
        &mut self,
        request: RequestId,
        policy: RolePolicy,
    ) -> Result<(), Rejection> {
        if !is_policy_role(policy.role()) {
            return Err(Rejection::new(format!(
                "'{}' is not a valid top-level role; a nested role follows the policy of its top-level role",
                text::truncate(policy.role(), 255)
            )));
        }
        self.validate_listed_roles("policy", [policy.role()])?;

        // A policy that sets nothing is removed, so a flag that is off must not be stored.
        let policy = RolePolicy {
            preemptible: policy.preemptible.filter(|is_set| *is_set),
            shared_routes: policy.shared_routes.filter(|is_set| *is_set),
            ..policy
        };
        self.propose_store_call(request, Operation::SetRolePolicy(policy), StoreCall::SetRolePolicy)
    }

    pub(crate) fn on_queue_request(
        &mut self,
        request: RequestId,
        call: QueueRequest,
    ) -> Result<(), Rejection> {
        let max_key_bytes = MAX_KEY_BYTES - QUEUED_REQUEST_PREFIX.len();
        if !(1..=max_key_bytes).contains(&call.key.len()) {
            return Err(Rejection::new(format!("'queue_request.key' must have 1 to {max_key_bytes} bytes")));
        }
        if call.body.as_ref().is_some_and(|body| body.len() > MAX_REGISTER_BYTES) {
            return Err(Rejection::new(format!(
                "'queue_request.body' has more than {MAX_REGISTER_BYTES} bytes"
            )));
        }

        let pending = StoreCall::QueueRequest(call.name.clone());
        self.propose_store_call(request, Operation::QueueRequest(call), pending)
    }

    pub(crate) fn on_remove_driver(
        &mut self,
        request: RequestId,
        name: String,
        principal: Option<&str>,
    ) -> Result<(), Rejection> {
        let driver = self.registry.driver(&name).cloned().ok_or_else(|| describe_unknown_driver(&name))?;
        let requirements = [(Action::ManageDrivers, Object::driver(&driver))];
        self.authorize(&Subject::authenticated(principal), ("the removal of driver", &name), &requirements)?;

        let remove = RemoveDriver { name: name.clone(), submitter: driver.principal().map(str::to_owned) };
        self.propose_store_call(request, Operation::RemoveDriver(remove), StoreCall::RemoveDriver(name))
    }

    pub(crate) fn on_dismiss_failures(
        &mut self,
        request: RequestId,
        call: DismissFailures,
        principal: Option<&str>,
    ) -> Result<(), Rejection> {
        let name = call.name.as_str();
        let driver = self.registry.driver(name).cloned().ok_or_else(|| describe_unknown_driver(name))?;
        let requirements = [(Action::ManageDrivers, Object::driver(&driver))];
        self.authorize(&Subject::authenticated(principal), ("a dismissal for driver", name), &requirements)?;

        self.propose_store_call(request, Operation::DismissFailures(call), StoreCall::DismissFailures)
    }

    /// Adds to the denial of a submission that another owner's driver holds its name, if that is the only cause.
    pub(crate) fn explain_held_name(
        &self,
        denial: Rejection,
        spec: &DriverSpec,
        principal: Option<&str>,
    ) -> Rejection {
        let subject = Subject::authenticated(principal);
        let is_denied = |requirements: &[Requirement<'_>]| {
            subject.review(&self.config, &self.registry, requirements, Verdict::Deny).is_some()
        };
        if is_denied(&driver_requirements(spec)) {
            return denial;
        }

        let holder = self.registry.drivers.values().find(|driver| {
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

    fn propose_store_call(
        &mut self,
        request: RequestId,
        operation: Operation,
        call: StoreCall,
    ) -> Result<(), Rejection> {
        if !operation.may_be_proposed(self.registry.feature_level) {
            let reason = "not every master is known to support this call: retry, or upgrade all masters";
            return Err(Rejection::with_kind(RejectionKind::Unavailable, reason));
        }

        self.propose(operation, Pending::Stores { request, call });
        Ok(())
    }

    pub(crate) fn on_store_call_applied(&mut self, request: RequestId, call: &StoreCall, outcome: &Outcome) {
        let kind = match call {
            StoreCall::SetRolePolicy => response::Type::SetRolePolicy,
            StoreCall::QueueRequest(_) => response::Type::QueueRequest,
            StoreCall::RemoveDriver(_) => response::Type::RemoveDriver,
            // It is an action, and no call of the operator API.
            StoreCall::DismissFailures => response::Type::Unknown,
        };

        if *outcome == Outcome::Done {
            self.reply(
                request,
                Reply::Operator(Response { r#type: Some(kind as i32), ..Response::default() }),
            );
        } else if let Outcome::Rejected(reason) = outcome {
            let rejection = describe_rejection(&self.registry, call, *reason);
            self.reject(request, rejection.kind, rejection.reason);
        } else {
            self.reject(request, RejectionKind::Unavailable, "this master no longer leads");
        }
    }
}

fn describe_rejection(registry: &Registry, call: &StoreCall, reason: RejectReason) -> Rejection {
    let conflict = |text: String| Rejection::with_kind(RejectionKind::Conflict, text);
    let full = |text: String| Rejection::with_kind(RejectionKind::LimitReached, text);

    match (call, reason) {
        (StoreCall::SetRolePolicy, RejectReason::TooMany) => full("too many roles have a policy".to_owned()),
        (StoreCall::QueueRequest(name) | StoreCall::RemoveDriver(name), RejectReason::UnknownDriver) => {
            describe_unknown_driver(name)
        }
        (StoreCall::QueueRequest(name) | StoreCall::RemoveDriver(name), RejectReason::Conflict) => {
            conflict(format!("driver '{name}' has another owner by now"))
        }
        (StoreCall::QueueRequest(name), RejectReason::DriverActive | RejectReason::DriverEnded) => {
            conflict(format!("driver '{name}' does not wait for a launch; use SEND_REQUEST"))
        }
        (StoreCall::QueueRequest(name), RejectReason::TooMany) => full(format!(
            "driver '{name}' has {MAX_QUEUED_REQUESTS} queued requests, or its registers are full; withdraw a request, \
             or wait until the driver runs"
        )),
        (StoreCall::QueueRequest(name), RejectReason::RoleBound) => {
            full(describe_register_bound(registry, name))
        }
        (StoreCall::RemoveDriver(name), RejectReason::DriverActive) => conflict(format!(
            "driver '{name}' has not terminated, or its tasks or its lease have not ended yet; kill it, and retry"
        )),
        (_, other) => Rejection::new(other.to_string()),
    }
}

fn describe_unknown_driver(name: &str) -> Rejection {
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
