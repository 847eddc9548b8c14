//! Offer allocation flags of `tepui master`, and the `--domain` parser that masters and agents share.

use std::collections::BTreeSet;
use std::path::PathBuf;

use tepui_proto::v1::DomainInfo;
use tepui_scheduler::{Config, OfferConfig, Sorter};

/// Cluster-wide offer allocation flags.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Offers")]
pub(crate) struct OfferArgs {
    /// Order in which roles receive offers: `drf` (dominant resource fairness) or `random` (weighted random) [default:
    /// drf].
    #[arg(long, value_name = "SORTER")]
    role_sorter: Option<Sorter>,
    /// Order in which the frameworks of a role receive offers: `drf` or `random` [default: drf].
    #[arg(long, value_name = "SORTER")]
    framework_sorter: Option<Sorter>,
    /// Comma-separated roles that may be used in addition to `*` [default: any role].
    #[arg(long, value_name = "ROLE,…", value_delimiter = ',')]
    roles: Option<Vec<String>>,
    /// Minimum resources of an offer, as alternatives separated by `|`, one of which must be met. An empty value sets
    /// no minimum [default: cpus:0.01|mem:32].
    #[arg(long, value_name = "RESOURCES|…")]
    min_allocatable_resources: Option<String>,
    /// Comma-separated resource names to ignore when computing fair shares, such as `gpus`.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    fair_sharing_excluded_resource_names: Vec<String>,
    /// Offer agents with GPUs only to frameworks with the GPU_RESOURCES capability [default: true].
    #[arg(long, value_name = "BOOL")]
    filter_gpu_resources: Option<bool>,
    /// File with one hostname per line, re-read every second. Only agents on these hosts are offered [default: all
    /// agents].
    #[arg(long, visible_alias = "whitelist", value_name = "FILE")]
    agent_whitelist: Option<PathBuf>,
    /// Fault domain (region and zone) of this master, as a Mesos DomainInfo in JSON. Agents in other regions are
    /// offered only to region-aware frameworks.
    #[arg(long, value_name = "JSON", value_parser = parse_domain)]
    domain: Option<DomainInfo>,
    /// Reject agents that have no fault domain. Requires --domain.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value_t = false, action = clap::ArgAction::Set)]
    require_agent_domain: bool,
}

impl OfferArgs {
    pub(crate) fn apply(&self, config: &mut Config) {
        let defaults = OfferConfig::default();
        config.offers = OfferConfig {
            role_sorter: self.role_sorter.unwrap_or(defaults.role_sorter),
            framework_sorter: self.framework_sorter.unwrap_or(defaults.framework_sorter),
            roles: self.roles.as_deref().map(non_empty_roles),
            min_allocatable_resources: self
                .min_allocatable_resources
                .clone()
                .unwrap_or(defaults.min_allocatable_resources),
            fair_sharing_excluded_resource_names: self.fair_sharing_excluded_resource_names.clone(),
            filter_gpu_resources: self.filter_gpu_resources.unwrap_or(defaults.filter_gpu_resources),
        };

        config.whitelist.clone_from(&self.agent_whitelist);
        config.domain.clone_from(&self.domain);
        config.require_agent_domain = self.require_agent_domain;
    }
}

/// Drops empty entries, so that `--roles=` allows only `*`.
fn non_empty_roles(roles: &[String]) -> BTreeSet<String> {
    roles.iter().filter(|role| !role.is_empty()).cloned().collect()
}

/// Parses `{"fault_domain":{"region":{"name":"north"},"zone":{"name":"n-1"}}}`.
pub(crate) fn parse_domain(text: &str) -> anyhow::Result<DomainInfo> {
    let domain: DomainInfo = serde_json::from_str(text)?;
    let fault = domain.fault_domain.as_ref();
    let region = fault.and_then(|fault| fault.region.as_ref()).is_some_and(|info| !info.name().is_empty());
    let zone = fault.and_then(|fault| fault.zone.as_ref()).is_some_and(|info| !info.name().is_empty());
    anyhow::ensure!(region && zone, "region and zone names are required");
    Ok(domain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offer_flags_reach_the_configuration() {
        #[derive(clap::Parser)]
        struct Command {
            #[command(flatten)]
            offers: OfferArgs,
        }
        let apply = |args: &[&str]| {
            let command = <Command as clap::Parser>::try_parse_from([&["master"][..], args].concat());
            command.map(|command| {
                let mut config = Config::new(1, "/nowhere");
                command.offers.apply(&mut config);
                config
            })
        };
        assert_eq!(apply(&[]).unwrap().offers, OfferConfig::default());
        let all = [
            "--role-sorter=random",
            "--framework-sorter=random",
            "--roles=a,b/c",
            "--min-allocatable-resources=disk:5",
            "--fair-sharing-excluded-resource-names=gpus,disk",
            "--filter-gpu-resources=false",
            "--whitelist=/hosts",
        ];
        let set = apply(&all).unwrap();
        let wanted = OfferConfig {
            role_sorter: Sorter::Random,
            framework_sorter: Sorter::Random,
            roles: Some(non_empty_roles(&["a".to_owned(), "b/c".to_owned()])),
            min_allocatable_resources: "disk:5".to_owned(),
            fair_sharing_excluded_resource_names: vec!["gpus".to_owned(), "disk".to_owned()],
            filter_gpu_resources: false,
        };
        assert_eq!((set.offers, set.whitelist), (wanted, Some(PathBuf::from("/hosts"))));
        assert_eq!(apply(&["--roles="]).unwrap().offers.roles, Some(BTreeSet::new()));
        assert!(apply(&["--role-sorter=fair"]).is_err());
    }

    #[test]
    fn domains_need_both_names() {
        let text = r#"{"fault_domain":{"region":{"name":"north"},"zone":{"name":"n-1"}}}"#;
        assert!(parse_domain(text).is_ok());
        for bad in ["{}", "north", r#"{"fault_domain":{"region":{"name":"north"}}}"#] {
            assert!(parse_domain(bad).is_err(), "{bad}");
        }
    }
}
