//! Endpoints of an image, from the pull settings. Their files are read for every launch, so they can be rotated.

use std::net::IpAddr;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::credentials::{Credentials, Login};
use super::error::OptionsError;
use super::reference::{ImageReference, parse_host, strip_port, strip_scheme};
use super::registry::{Endpoint, RemoteImage};
use crate::config::pull::PullOptions;

impl PullOptions {
    pub(super) fn validate(&self) -> Result<(), OptionsError> {
        if self.stall_timeout.is_zero() || self.timeout.is_zero() {
            return Err(OptionsError::ZeroTimeout);
        }
        self.locate(ImageReference::parse("any", &self.default_host()?)?, &Credentials::default()).map(drop)
    }

    pub(super) fn default_host(&self) -> Result<String, OptionsError> {
        parse_registry("--docker-registry", &self.default_registry)
    }

    /// Returns the endpoints of an image, each with the task's credentials for it or else the agent's. Blocking.
    pub(super) fn locate(
        &self,
        reference: ImageReference,
        task: &Credentials,
    ) -> Result<RemoteImage, OptionsError> {
        let mut hosts = Vec::new();
        let mut insecure_hosts = Vec::new();
        for registry in &self.insecure_registries {
            insecure_hosts.push(parse_registry("--insecure-registry", registry)?);
        }
        if self.default_registry.starts_with("http://") {
            insecure_hosts.push(self.default_host()?);
        }

        for entry in &self.mirrors {
            let (registry, mirror) = entry.split_once('=').unwrap_or((&self.default_registry, entry));
            let host = parse_registry("--registry-mirror", mirror)?;
            if mirror.trim().starts_with("http://") {
                insecure_hosts.push(host.clone());
            }
            if parse_registry("--registry-mirror", registry)? == reference.registry {
                hosts.push(host);
            }
        }
        hosts.push(reference.registry.clone());

        let agent = self.read_credentials()?;
        let endpoints = hosts.into_iter().map(|host| {
            let login = task.find(&host, host == reference.registry).or_else(|| agent.find(&host, false));
            let name = strip_port(&host);
            let is_loopback = name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
            let allows_http = is_loopback || insecure_hosts.contains(&host);
            Endpoint { login: login.cloned().unwrap_or(Login::Anonymous), allows_http, host }
        });

        Ok(RemoteImage {
            endpoints: endpoints.collect(),
            reference,
            insecure_hosts,
            ca_certs: self.read_ca_certs()?,
            stall_timeout: self.stall_timeout,
            retry_delay: self.retry_delay,
        })
    }

    fn read_credentials(&self) -> Result<Credentials, OptionsError> {
        let Some(path) = &self.docker_config else { return Ok(Credentials::default()) };
        let text = tepui_tls::read_text(path)
            .map_err(|error| OptionsError::Read { flag: "--docker-config", error })?;
        Credentials::parse_config(&text)
            .map_err(|error| OptionsError::Credentials { path: path.clone(), error })
    }

    fn read_ca_certs(&self) -> Result<Vec<Vec<u8>>, OptionsError> {
        let mut all = Vec::new();
        for path in &self.ca_files {
            let text = tepui_tls::read_text(path)
                .map_err(|error| OptionsError::Read { flag: "--registry-ca", error })?;
            let pem = tepui_tls::normalize_pem(&text);
            let certs: Vec<_> =
                CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().unwrap_or_default();

            let (valid, invalid) = rustls::RootCertStore::empty().add_parsable_certificates(certs.clone());
            if valid == 0 || invalid > 0 {
                return Err(OptionsError::Certificates(path.clone()));
            }
            all.extend(certs.iter().map(|cert| cert.to_vec()));
        }
        Ok(all)
    }
}

fn parse_registry(flag: &'static str, text: &str) -> Result<String, OptionsError> {
    parse_host(strip_scheme(text.trim()).trim_end_matches('/')).ok_or(OptionsError::Registry { flag })
}
