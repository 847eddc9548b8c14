//! Admission and dispatch of agent calls other than REGISTER and ATTACH.
//!
//! Also forwards the MESSAGE and SHUTDOWN calls of frameworks to agents.

use tepui_proto::tepui::agent_link::{Call, Event, call::Type, event};
use tepui_proto::v1;
use tepui_proto::v1::scheduler;

use super::session::RegistrationState;
use crate::ids::{self, AgentId, FrameworkId};
use crate::master::core::Master;
use crate::master::effect::Reply;
use crate::master::input::RequestId;
use crate::registry::TaskRow;
use crate::validation::{self, Rejection, RejectionKind};

impl Master {
    pub(crate) fn on_agent_call(&mut self, request: RequestId, stream_id: Option<&str>, mut call: Call) {
        if !self.is_serving() {
            self.reject(request, RejectionKind::Unavailable, "this master is not the leader");
            return;
        }

        let id = match self.admit_agent_call(stream_id, &call) {
            Ok(id) => id,
            Err(rejection) => return self.reject(request, rejection.kind, rejection.reason),
        };
        self.reply(request, Reply::Accepted);

        // Any call shows that the agent is alive.
        if let Some(session) = self.agents.get_mut(&id) {
            session.record_activity(self.now.cluster_ms);
        }
        self.clear_suspicion(&id);
        self.on_disk_report(&id, call.disk_fault.take());
        self.on_volume_alerts(&id, std::mem::take(&mut call.volume_alerts));

        let more = std::mem::take(&mut call.more);
        for call in std::iter::once(call).chain(more) {
            if let Some(launch_seq) = call.accepted_launch_seq {
                self.report_accepted_launches(&id, launch_seq);
            }
            self.dispatch_agent_call(&id, call);
        }
    }

    /// Validates a call and returns the ID of its agent. An `Invalid` rejection makes the agent re-register.
    fn admit_agent_call(&self, stream_id: Option<&str>, call: &Call) -> Result<AgentId, Rejection> {
        validation::validate_agent_call(call)?;
        if matches!(call.r#type(), Type::Register | Type::Attach) {
            let kind = call.r#type().as_str_name();
            return Err(Rejection::new(format!("{kind} is only valid as the call that opens a stream")));
        }

        let id: AgentId = ids::from_wire(call.agent_id.as_ref());
        let Some(session) = self.agents.get(&id) else {
            return Err(Rejection::new(format!("agent {id} is not registered with this master")));
        };
        if stream_id != Some(session.stream_id.as_str()) {
            return Err(Rejection::new(format!("stream id is not that of agent {id}'s stream")));
        }

        if call.r#type() == Type::Tell {
            if session.state != RegistrationState::AwaitingFullState {
                return Err(Rejection::new("unexpected TELL: the master has not sent TELL_ALL"));
            }
            return Ok(id);
        }

        if session.state != RegistrationState::Registered {
            return Err(Rejection::with_kind(
                RejectionKind::Unavailable,
                format!("the registration of agent {id} is not committed yet"),
            ));
        }
        Ok(id)
    }

    fn dispatch_agent_call(&mut self, id: &AgentId, call: Call) {
        match call.r#type() {
            Type::Update => {
                let update = call.update.unwrap_or_default();
                let latest = update.latest_state.and_then(|state| v1::TaskState::try_from(state).ok());
                let framework = ids::from_wire(update.framework_id.as_ref());
                if let Some(status) = update.status {
                    self.on_status(id, &framework, status, latest);
                }
            }
            Type::ExecutorExited => {
                let exited = call.executor_exited.unwrap_or_default();
                let framework = ids::from_wire(exited.framework_id.as_ref());
                let accepted = call.accepted_launch_seq.unwrap_or_default();
                let status = exited.status.unwrap_or_default();
                self.on_executor_exited(id, &framework, exited.executor_id, status, accepted);
            }
            Type::Message => {
                let message = call.message.unwrap_or_default();
                let framework: FrameworkId = ids::from_wire(message.framework_id.as_ref());
                if let Some(connection) = self.framework_stream(&framework) {
                    let event = scheduler::Event {
                        r#type: Some(scheduler::event::Type::Message as i32),
                        message: Some(scheduler::event::Message {
                            agent_id: Some(id.to_proto()),
                            executor_id: message.executor_id,
                            data: message.data,
                        }),
                        ..Default::default()
                    };
                    self.send_to_framework(connection, event);
                }
            }
            Type::Unregister => self.propose_agent_removal(id, "the agent left"),
            Type::ResourcesAccepted => {
                self.on_resources_accepted(id, call.resources_version.unwrap_or_default())
            }
            Type::Tell => self.on_agent_full_state(id, call),
            Type::Pong | Type::Accepted | Type::Register | Type::Attach | Type::Unknown => {}
        }
    }

    /// Forwards a framework's MESSAGE to the agent. Delivery is best effort.
    pub(crate) fn on_framework_message(&mut self, id: &FrameworkId, message: scheduler::call::Message) {
        let agent: AgentId = ids::from_wire(message.agent_id.as_ref());
        self.warn_if_unknown_target("message", id, &agent, message.executor_id.as_ref());

        self.send_to_agent(
            &agent,
            Event {
                r#type: Some(event::Type::Message as i32),
                message: Some(event::Message {
                    framework_id: Some(id.to_proto()),
                    executor_id: message.executor_id,
                    data: message.data,
                }),
                ..Default::default()
            },
        );
    }

    /// Warns the framework if the agent is not registered or the executor is unknown. A call for an unknown executor is
    /// still forwarded, because the agent is the authority on what runs there.
    fn warn_if_unknown_target(
        &mut self,
        call: &str,
        framework: &FrameworkId,
        agent: &AgentId,
        executor: Option<&v1::ExecutorId>,
    ) {
        if self.agents.get(agent).is_none_or(|session| session.registered().is_none()) {
            self.warn(format!("'{call}.agent_id' names '{agent}', which is not registered now: ignored"));
            return;
        }

        let executor_id = executor.map_or("", v1::ExecutorId::value);
        // A command task runs under an executor whose ID is the task ID.
        let uses_executor = |row: &TaskRow| match row.executor_key() {
            Some(key) => key.executor.as_str() == executor_id,
            None => row.key.task.as_str() == executor_id,
        };
        if !self.registry.tasks_between(framework, agent).any(|record| uses_executor(record)) {
            self.warn(format!(
                "'{call}.executor_id' names '{executor_id}', which is unknown on agent '{agent}'"
            ));
        }
    }

    /// Forwards a framework's SHUTDOWN of one executor to its agent. Has no effect if the agent is unknown.
    pub(crate) fn on_shutdown_executor(&mut self, id: &FrameworkId, shutdown: scheduler::call::Shutdown) {
        let agent: AgentId = ids::from_wire(shutdown.agent_id.as_ref());
        self.warn_if_unknown_target("shutdown", id, &agent, shutdown.executor_id.as_ref());

        self.send_to_agent(
            &agent,
            Event {
                r#type: Some(event::Type::ShutdownExecutor as i32),
                shutdown_executor: Some(event::ShutdownExecutor {
                    framework_id: Some(id.to_proto()),
                    executor_id: shutdown.executor_id,
                }),
                ..Default::default()
            },
        );
    }
}
