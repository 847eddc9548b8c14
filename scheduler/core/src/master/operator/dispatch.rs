//! Dispatch of operator calls that change state. Driver calls are passed to the supervisor.

use crate::ids::FrameworkId;
use crate::master::core::Master;
use crate::master::input::{OperatorCall, RequestId};
use crate::validation::RejectionKind;

impl Master {
    pub(crate) fn on_operator(
        &mut self,
        request: RequestId,
        call: OperatorCall,
        principal: Option<&str>,
        token: Option<&str>,
    ) {
        if !self.is_serving() {
            self.reject(request, RejectionKind::Unavailable, "this master is not the leader");
            return;
        }

        self.pending_requests.insert(request);
        if let Some(call) = self.defer(request, call) {
            self.dispatch_operator_call(request, call, principal, token);
        }
    }

    pub(crate) fn dispatch_operator_call(
        &mut self,
        request: RequestId,
        call: OperatorCall,
        principal: Option<&str>,
        token: Option<&str>,
    ) {
        let mut result = Ok(());
        match call {
            OperatorCall::Teardown(id) => self.on_operator_teardown(request, &id),
            OperatorCall::KillTask(key, policy) => {
                self.kill_task(&key, policy);
                self.reply(request, crate::Reply::Accepted);
            }
            OperatorCall::Operate { agent, operation } => {
                self.on_operate(request, &agent, &operation, principal);
            }
            OperatorCall::SubmitDriver(spec) => result = self.on_submit_driver(request, spec, principal),
            OperatorCall::KillDriver(call) => result = self.on_kill_driver(request, call, principal),
            OperatorCall::UpdateDriver(call) => {
                result = self.on_update_driver(request, call, principal, token)
            }
            OperatorCall::RestartDriver(call) => result = self.on_restart_driver(request, call, principal),
            OperatorCall::StateCas(call) => {
                self.with_supervisor(|supervisor, cx| supervisor.state_cas(cx, request, call, token));
            }
            OperatorCall::StateDelete(call) => {
                self.with_supervisor(|supervisor, cx| supervisor.state_delete(cx, request, &call, token));
            }
            OperatorCall::StateBatch(call) => {
                self.with_supervisor(|supervisor, cx| supervisor.state_batch(cx, request, call, token));
            }
            OperatorCall::Fleet(call) => self.on_fleet_call(request, call),
            OperatorCall::UpdateWeights(infos) => self.on_update_weights(request, &infos),
            OperatorCall::UpdateQuota { force, configs } => self.on_update_quota(request, force, &configs),
            OperatorCall::SetQuota(quota) => self.on_set_quota(request, &quota),
            OperatorCall::RemoveQuota(role) => self.on_remove_quota(request, &role),
            OperatorCall::SetRolePolicy(policy) => result = self.on_set_role_policy(request, policy),
            OperatorCall::QueueRequest(call) => result = self.on_queue_request(request, call),
            OperatorCall::RemoveDriver(name) => result = self.on_remove_driver(request, name, principal),
            OperatorCall::DismissFailures(call) => {
                result = self.on_dismiss_failures(request, call, principal)
            }
            OperatorCall::ExplainOffers(id) => self.on_explain_offers(request, &id),
            OperatorCall::RenewLease(call) => {
                self.with_supervisor(|supervisor, cx| supervisor.renew_lease(cx, request, call, token));
            }
        }

        if let Err(rejection) = result {
            self.reject(request, rejection.kind, rejection.reason);
        }
    }

    fn on_operator_teardown(&mut self, request: RequestId, id: &FrameworkId) {
        match self.registry.frameworks.get(id) {
            None => self.reject(request, RejectionKind::Invalid, format!("framework {id} cannot be found")),
            Some(record) if record.internal => {
                self.reject(
                    request,
                    RejectionKind::Invalid,
                    format!("framework {id} belongs to the masters"),
                );
            }
            Some(_) => self.propose_framework_removal(id, "teardown by an operator", Some(request)),
        }
    }
}
