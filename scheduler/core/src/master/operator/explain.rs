//! Handler of EXPLAIN_OFFERS: reports why a framework gets no offers, from the allocator's diagnosis and the
//! framework's offer counters.

use tepui_proto::tepui::operator::response::ExplainOffers;
use tepui_proto::tepui::operator::{OfferObstacle, Response, RoleOffers, response};
use tepui_proto::v1::value::Scalar;

use crate::allocator::{AgentGroup, Amounts, NoOfferReason, RoleStats};
use crate::ids::{AgentId, FrameworkId};
use crate::master::core::Master;
use crate::master::effect::Reply;
use crate::master::input::RequestId;
use crate::validation::RejectionKind;

impl Master {
    pub(crate) fn on_explain_offers(&mut self, request: RequestId, id: &FrameworkId) {
        let Some(record) = self.registry.frameworks.get(id).cloned() else {
            self.reject(request, RejectionKind::NotFound, format!("framework {id} cannot be found"));
            return;
        };

        let roles = record.roles().into_iter().map(|role| self.explain_role(id, role)).collect();
        let explained = ExplainOffers {
            framework_id: Some(id.to_proto()),
            name: record.info.as_ref().and_then(|info| info.name.clone()),
            connected: Some(self.framework_stream(id).is_some()),
            awaits_agents: Some(self.is_recovering_quota()),
            roles,
        };

        let response = Response {
            r#type: Some(response::Type::ExplainOffers as i32),
            explain_offers: Some(explained),
            ..Default::default()
        };
        self.reply(request, Reply::Operator(response));
    }

    /// Returns why an agent is offered to no framework. Disconnection takes precedence over drain and deactivation.
    fn inactive_reason(&self, id: &AgentId) -> NoOfferReason {
        let is_registered = self.agents.get(id).is_some_and(|session| session.registered().is_some());
        if !is_registered {
            return NoOfferReason::AgentNotConnected;
        }
        let Some(record) = self.registry.agents.get(id) else { return NoOfferReason::AgentNotConnected };

        match &record.drain {
            Some(drain) if drain.drained => NoOfferReason::AgentDrained,
            Some(_) => NoOfferReason::AgentDraining,
            None if record.deactivated => NoOfferReason::AgentDeactivated,
            None if self.view.disk_faults.contains_key(id) => NoOfferReason::AgentDiskFault,
            None => NoOfferReason::AgentNotConnected,
        }
    }

    fn explain_role(&self, id: &FrameworkId, role: String) -> RoleOffers {
        let now_ms = self.now.cluster_ms;
        let explanation = self.allocator.explain(id, &role, now_ms, |agent| self.inactive_reason(agent));
        let RoleStats { weight, share, consumed, minimum, largest, filters, filters_end_ms } =
            self.allocator.role_stats(id, &role, now_ms);
        let counts = self.offers.counts(id, &role);
        let top = role.split('/').next().unwrap_or(&role).to_owned();
        let quota = self.registry.quotas.get(top.as_str());

        RoleOffers {
            blocked: explanation.framework.iter().map(|reason| reason.description().to_owned()).collect(),
            offers_made: Some(counts.made),
            offers_accepted: Some(counts.accepted),
            offers_declined: Some(counts.declined),
            offers_rescinded: Some(counts.rescinded),
            offers_outstanding: Some(self.offers.outstanding(id, &role) as u64),
            filters: Some(filters as u64),
            filters_end_in_ms: filters_end_ms.map(|until_ms| until_ms.saturating_sub(now_ms)),
            weight: Some(weight),
            dominant_share: Some(share),
            quota_role: quota.map(|_| top.clone()),
            guarantees: quota.map(|quota| scalars(&quota.guarantees)).unwrap_or_default(),
            limits: quota.map(|quota| scalars(&quota.limits)).unwrap_or_default(),
            consumed: scalars(&consumed),
            min_allocatable: Some(minimum),
            largest_free: scalars(&largest),
            obstacles: explanation
                .agents
                .iter()
                .map(|(reason, group)| obstacle(*reason, group, now_ms))
                .collect(),
            role: Some(role),
        }
    }
}

fn obstacle(reason: NoOfferReason, group: &AgentGroup, now_ms: u64) -> OfferObstacle {
    let ends_in_ms = match reason {
        NoOfferReason::Refused => group.until_ms.map(|until_ms| until_ms.saturating_sub(now_ms)),
        _ => None,
    };
    OfferObstacle {
        reason: Some(reason.name().to_owned()),
        text: Some(reason.description().to_owned()),
        agents: Some(group.agents as u64),
        examples: group.examples.iter().map(AgentId::to_proto).collect(),
        ends_in_ms,
    }
}

fn scalars(amounts: &Amounts) -> std::collections::BTreeMap<String, Scalar> {
    let scalar = |milli: &u64| Scalar { value: Some(*milli as f64 / 1000.0) };
    amounts.iter().map(|(name, milli)| (name.clone(), scalar(milli))).collect()
}
