//! Handler of the SUBSCRIBE call: first subscription, resubscription, and failover to a new scheduler instance.

use tepui_proto::v1;
use tepui_proto::v1::scheduler::{Call, Event, event};

use crate::ids::{self, DRIVERS_FRAMEWORK, FrameworkId};
use crate::master::core::{Master, Peer};
use crate::master::effect::{LocalChange, LogLevel};
use crate::master::input::ConnectionId;
use crate::master::proposals::{Pending, Subscription};
use crate::master::timers::Timer;
use crate::registry::{AdmitFramework, Operation, Outcome, UpdateFramework};
use crate::validation;

impl Master {
    pub(crate) fn on_subscribe(
        &mut self,
        connection: ConnectionId,
        stream_id: String,
        call: Call,
        principal: Option<String>,
        driver_token: Option<&str>,
    ) {
        if !self.is_serving() {
            self.close(connection);
            return;
        }
        match self.validate_subscription(&call, principal.as_deref(), driver_token) {
            Err(message) => self.close_with_error(connection, message),
            Ok((framework, operation)) => {
                self.connections.insert(connection, Peer::Framework(framework.clone()));
                self.frameworks.entry(framework.clone()).or_default().subscribing += 1;
                self.propose(
                    operation,
                    Pending::Subscription(Subscription {
                        framework,
                        connection,
                        stream_id,
                        driver_token: driver_token.map(str::to_owned),
                    }),
                );
            }
        }
    }

    fn validate_subscription(
        &mut self,
        call: &Call,
        principal: Option<&str>,
        driver_token: Option<&str>,
    ) -> Result<(FrameworkId, Operation), String> {
        validation::validate_call(call).map_err(|rejection| rejection.reason)?;
        let subscribe = call.subscribe.as_ref().ok_or("'subscribe' is not set")?;
        let info = subscribe.framework_info.as_ref().ok_or("'subscribe.framework_info' is not set")?;
        let checked = validation::validate_framework(
            info,
            &subscribe.suppressed_roles,
            subscribe.offer_constraints.as_ref(),
            principal,
        )
        .map_err(|rejection| rejection.reason)?;
        self.validate_listed_roles("framework_info.roles", checked.resolve_roles.iter().map(String::as_str))
            .map_err(|rejection| rejection.reason)?;
        let (mut info, suppressed_roles) = (checked.info, checked.suppressed_roles);
        if !self.config.root_submissions && info.user() == "root" {
            return Err(
                "'framework_info.user' is 'root', which this cluster does not allow (--root_submissions)"
                    .to_owned(),
            );
        }
        let offer_constraints = subscribe.offer_constraints.clone();
        let id: FrameworkId = ids::from_wire(info.id.as_ref());
        if id.as_str().is_empty() {
            let id = self.generate_framework_id();
            info.id = Some(id.to_proto());
            let admit = AdmitFramework { info: Some(info), suppressed_roles, offer_constraints };
            return Ok((id, Operation::AdmitFramework(admit)));
        }
        if id.as_str() == DRIVERS_FRAMEWORK {
            return Err(format!("framework id {id} belongs to the masters"));
        }
        self.supervisor.authorize(&self.registry, &id, driver_token)?;
        let session = self.frameworks.get(&id);
        // A proposed removal does not count yet. The subscription follows it in the log, so the outcome of the removal
        // determines the response.
        if self.registry.completed_framework(&id).is_some() {
            return Err(format!("framework {id} has been removed"));
        }
        if let Some(record) = self.registry.frameworks.get(&id) {
            let known = record.info.as_ref().and_then(|info| info.principal.as_deref());
            if !record.recovered && known != info.principal.as_deref() {
                return Err(format!("principal of framework {id} cannot be changed"));
            }
        } else if session.is_none_or(|session| session.subscribing == 0) {
            // Any ID is accepted, even one that no master issued.
            let admit = AdmitFramework { info: Some(info), suppressed_roles, offer_constraints };
            return Ok((id, Operation::AdmitFramework(admit)));
        }
        let update =
            UpdateFramework { info: Some(info), suppressed_roles, offer_constraints, in_place: false };
        Ok((id, Operation::UpdateFramework(update)))
    }

    fn generate_framework_id(&mut self) -> FrameworkId {
        let id = format!("{}-{:04}", self.identity.master_id, self.next_framework_id);
        self.next_framework_id += 1;
        FrameworkId::from(id)
    }

    pub(crate) fn on_subscription_applied(&mut self, subscription: Subscription, outcome: &Outcome) {
        let Subscription { framework: id, connection, stream_id, driver_token } = subscription;
        self.finish_subscription(&id);
        if let Outcome::Rejected(rejection) = outcome {
            let message = match rejection {
                _ if self.registry.completed_framework(&id).is_some() => {
                    format!("framework {id} has been removed")
                }
                other => format!("framework {id} was not admitted: {other}"),
            };
            if self.connections.contains_key(&connection) {
                self.close_with_error(connection, message);
            }
            return;
        }
        if self.frameworks.get(&id).is_some_and(|session| session.removing) {
            // Close without ERROR, because the removal may still fail.
            if self.connections.contains_key(&connection) {
                self.close(connection);
            }
            return;
        }
        // The driver's next generation may have been launched in the meantime.
        if let Err(message) = self.supervisor.authorize(&self.registry, &id, driver_token.as_deref()) {
            if self.connections.contains_key(&connection) {
                self.close_with_error(connection, message);
            }
            self.disconnect_framework(&id);
            return;
        }
        if let Some(old) = self.framework_stream(&id) {
            self.deactivate_framework(&id);
            self.close_with_error(old, "framework failed over");
        }
        if !self.connections.contains_key(&connection) {
            // The framework disconnected before it was admitted.
            self.disconnect_framework(&id);
            return;
        }
        self.frameworks.entry(id.clone()).or_default().stream =
            Some(super::session::FrameworkStream { connection, stream_id });
        self.timers.cancel(&Timer::Framework(id.clone()));
        self.view.connected_frameworks.insert(id.clone());
        self.sync_allocator_framework(&id);
        if outcome.has_info_changed() {
            self.send_framework_info_to_agents(&id);
        }
        let event = self.subscribed_event(&id);
        self.send_to_framework(connection, event);
        self.send_heartbeat(connection);
        self.resend_operation_statuses(&id);
        self.log(LogLevel::Info, "framework subscribed", vec![("framework_id", id.to_string())]);
        self.notify_changed(LocalChange::Framework(id));
    }

    /// Records that a subscription proposal has completed or failed.
    fn finish_subscription(&mut self, id: &FrameworkId) {
        if let Some(session) = self.frameworks.get_mut(id) {
            session.subscribing = session.subscribing.saturating_sub(1);
        }
        let idle = |session: &super::session::FrameworkSession| {
            session.stream.is_none() && session.subscribing == 0 && !session.removing
        };
        if !self.registry.frameworks.contains_key(id) && self.frameworks.get(id).is_some_and(idle) {
            self.frameworks.remove(id);
        }
    }

    pub(crate) fn on_subscription_failed(&mut self, subscription: &Subscription) {
        self.finish_subscription(&subscription.framework);
        if self.connections.contains_key(&subscription.connection) {
            // Close without ERROR, so that the framework retries.
            self.close(subscription.connection);
        }
        let id = &subscription.framework;
        match self.registry.frameworks.get(id) {
            Some(record) if self.registry.is_framework_connected(record) => self.disconnect_framework(id),
            // The framework was already disconnected. A failed subscription leaves its failover deadline unchanged.
            _ => self.arm_framework_deadline(id),
        }
    }

    fn subscribed_event(&self, id: &FrameworkId) -> Event {
        let subscribed = event::Subscribed {
            framework_id: Some(id.to_proto()),
            heartbeat_interval_seconds: Some(self.config.heartbeat_interval_ms as f64 / 1000.0),
            master_info: self.registry.leader.as_deref().map(crate::master::view::master_info),
        };
        Event {
            r#type: Some(event::Type::Subscribed as i32),
            subscribed: Some(subscribed),
            ..Default::default()
        }
    }

    /// Sends the updated `FrameworkInfo` to the agents that run the framework, for use in future launches.
    pub(crate) fn send_framework_info_to_agents(&mut self, id: &FrameworkId) {
        let Some(info) = self.registry.frameworks.get(id).and_then(|record| record.info.clone()) else {
            return;
        };
        for agent in self.agents_running(id) {
            self.send_to_agent(&agent, update_framework_event(info.clone()));
        }
    }

    /// Returns the agents that have a task of this framework in the registry, terminal or not, or one of its executors,
    /// which can be idle.
    pub(crate) fn agents_running(&self, id: &FrameworkId) -> std::collections::BTreeSet<ids::AgentId> {
        let tasks = self.registry.tasks_of(id);
        let tasks = tasks.iter().filter_map(|key| Some(self.registry.tasks.get(key)?.agent_id()));
        let executors = self.registry.executors.keys().filter(|key| key.framework == *id);
        tasks.chain(executors.map(|key| key.agent.clone())).collect()
    }
}

fn update_framework_event(info: v1::FrameworkInfo) -> tepui_proto::tepui::agent_link::Event {
    use tepui_proto::tepui::agent_link::{Event, event::Type};
    Event { r#type: Some(Type::UpdateFramework as i32), update_framework: Some(info), ..Default::default() }
}
