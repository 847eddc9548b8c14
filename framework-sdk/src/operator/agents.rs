//! Operator calls for agents and machines: draining, removal and maintenance.
//!
//! Each call is retried if its response is lost. If the first attempt succeeded, the retry may be rejected with an
//! error that says so.

use super::client::{Client, OperatorError};
use crate::v1;
use crate::v1::maintenance::{ClusterStatus, Schedule};
use crate::v1::master::Call;
use crate::v1::master::call::{
    DeactivateAgent, DrainAgent, MarkAgentGone, ReactivateAgent, StartMaintenance, StopMaintenance, Type,
    UpdateMaintenanceSchedule,
};

impl Client {
    /// Kills the tasks of an agent and stops offering its resources.
    ///
    /// # Errors
    /// 400 if the agent is unknown, 409 if it is being marked gone.
    pub async fn drain_agent(&self, drain: DrainAgent) -> Result<(), OperatorError> {
        self.send_change(Call { drain_agent: Some(drain), ..new_call(Type::DrainAgent) }).await
    }

    /// Stops offering an agent's resources. Its tasks keep running.
    ///
    /// # Errors
    /// 400 if the agent is unknown.
    pub async fn deactivate_agent(&self, agent_id: v1::AgentId) -> Result<(), OperatorError> {
        let deactivate = DeactivateAgent { agent_id: Some(agent_id) };
        self.send_change(Call { deactivate_agent: Some(deactivate), ..new_call(Type::DeactivateAgent) }).await
    }

    /// Resumes offering the resources of a deactivated or drained agent.
    ///
    /// # Errors
    /// 400 if the agent is unknown, not deactivated, or still draining.
    pub async fn reactivate_agent(&self, agent_id: v1::AgentId) -> Result<(), OperatorError> {
        let reactivate = ReactivateAgent { agent_id: Some(agent_id) };
        self.send_change(Call { reactivate_agent: Some(reactivate), ..new_call(Type::ReactivateAgent) }).await
    }

    /// Marks an agent as permanently gone.
    ///
    /// # Errors
    /// 404 if the agent is unknown, 503 if it is in the middle of a state transition.
    pub async fn mark_agent_gone(&self, agent_id: v1::AgentId) -> Result<(), OperatorError> {
        let gone = MarkAgentGone { agent_id: Some(agent_id) };
        self.send_change(Call { mark_agent_gone: Some(gone), ..new_call(Type::MarkAgentGone) }).await
    }

    /// Returns the maintenance schedule.
    ///
    /// # Errors
    /// Fails if no leading master responds or it rejects the request.
    pub async fn get_maintenance_schedule(&self) -> Result<Schedule, OperatorError> {
        let response = self.call(&new_call(Type::GetMaintenanceSchedule)).await?.get_maintenance_schedule;
        response
            .and_then(|response| response.schedule)
            .ok_or(OperatorError::Incomplete("get_maintenance_schedule"))
    }

    /// Returns which scheduled machines are draining, and which are down.
    ///
    /// # Errors
    /// Fails if no leading master responds or it rejects the request.
    pub async fn get_maintenance_status(&self) -> Result<ClusterStatus, OperatorError> {
        let response = self.call(&new_call(Type::GetMaintenanceStatus)).await?.get_maintenance_status;
        response
            .and_then(|response| response.status)
            .ok_or(OperatorError::Incomplete("get_maintenance_status"))
    }

    /// Replaces the whole maintenance schedule.
    ///
    /// # Errors
    /// 400 if the schedule is invalid or omits a machine that is down.
    pub async fn update_maintenance_schedule(&self, schedule: Schedule) -> Result<(), OperatorError> {
        let update = UpdateMaintenanceSchedule { schedule: Some(schedule) };
        let call =
            Call { update_maintenance_schedule: Some(update), ..new_call(Type::UpdateMaintenanceSchedule) };
        self.send_change(call).await
    }

    /// Starts maintenance on scheduled machines and shuts down their agents.
    ///
    /// # Errors
    /// 400 if a machine is not scheduled or is already down.
    pub async fn start_maintenance(&self, machines: Vec<v1::MachineId>) -> Result<(), OperatorError> {
        let start = StartMaintenance { machines };
        self.send_change(Call { start_maintenance: Some(start), ..new_call(Type::StartMaintenance) }).await
    }

    /// Ends maintenance on machines and removes them from the schedule.
    ///
    /// # Errors
    /// 400 if a machine is not down.
    pub async fn stop_maintenance(&self, machines: Vec<v1::MachineId>) -> Result<(), OperatorError> {
        let stop = StopMaintenance { machines };
        self.send_change(Call { stop_maintenance: Some(stop), ..new_call(Type::StopMaintenance) }).await
    }

    async fn send_change(&self, call: Call) -> Result<(), OperatorError> {
        self.call(&call).await.map(|_empty| ())
    }
}

fn new_call(kind: Type) -> Call {
    Call { r#type: Some(kind as i32), ..Call::default() }
}
