//! The events that the master sends. The type of a payload determines its event's `type` and the field that holds it.

use tepui_proto::tepui::agent_link;
use tepui_proto::v1::{self, scheduler};

macro_rules! declare_events {
    ($name:ident for $api:ident; $($kind:ident, $field:ident: $payload:ty;)*) => {
        pub(crate) trait $name {
            fn into_event(self) -> $api::Event;
        }

        /// An event without a payload.
        impl $name for $api::event::Type {
            fn into_event(self) -> $api::Event {
                $api::Event { r#type: Some(self as i32), ..Default::default() }
            }
        }

        $(impl $name for $payload {
            fn into_event(self) -> $api::Event {
                let kind = $api::event::Type::$kind;
                $api::Event { r#type: Some(kind as i32), $field: Some(self), ..Default::default() }
            }
        })*
    };
}

declare_events! {
    ToFramework for scheduler;
    Error, error: scheduler::event::Error;
    Failure, failure: scheduler::event::Failure;
    InverseOffers, inverse_offers: scheduler::event::InverseOffers;
    Message, message: scheduler::event::Message;
    Offers, offers: scheduler::event::Offers;
    Rescind, rescind: scheduler::event::Rescind;
    RescindInverseOffer, rescind_inverse_offer: scheduler::event::RescindInverseOffer;
    Subscribed, subscribed: scheduler::event::Subscribed;
    Update, update: scheduler::event::Update;
    UpdateOperationStatus, update_operation_status: scheduler::event::UpdateOperationStatus;
}

declare_events! {
    ToAgent for agent_link;
    Acknowledge, acknowledge: agent_link::event::Acknowledge;
    KillTask, kill_task: agent_link::event::KillTask;
    Message, message: agent_link::event::Message;
    Reconcile, reconcile: agent_link::event::Reconcile;
    Registered, registered: agent_link::event::Registered;
    Shutdown, shutdown: agent_link::event::Shutdown;
    ShutdownExecutor, shutdown_executor: agent_link::event::ShutdownExecutor;
    UpdateDrain, update_drain: agent_link::event::UpdateDrain;
    UpdateMasters, update_masters: agent_link::event::UpdateMasters;
    UpdateOperations, update_operations: agent_link::event::UpdateOperations;
    UpdateResources, update_resources: agent_link::event::UpdateResources;
    RunTask, run_task: Box<agent_link::event::RunTask>;
    UpdateFramework, update_framework: v1::FrameworkInfo;
}

/// An event that sets other fields.
impl ToAgent for agent_link::Event {
    fn into_event(self) -> Self {
        self
    }
}
