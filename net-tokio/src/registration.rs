//! Automatic registration of the services of Docker containers and Nomad allocations.
//!
//! Docker and Nomad are called sources here. Each enabled source has a task that finds the services
//! that it runs on this host, and passes them to a `Registrar`, which registers them with the
//! agent.
//!
//! A module uses only those below it in this list:
//!
//! - `docker` and `nomad` watch Docker and Nomad for services.
//! - `registrar` registers those services, and keeps them while the source or the agent is down.
//! - `api` is the HTTP client for both sources.
//! - `config` has the settings.

mod api;
mod config;
pub(crate) mod docker;
pub(crate) mod nomad;
mod registrar;

use std::path::Path;

use quorate_agent::{handle::AgentHandle, pool::node::NodeHandle, services::CheckSettings};
use quorate_base::task::Task;

use registrar::Registrar;

pub use config::{Address, DockerConfig, NomadConfig, RegistrationConfig};
pub use docker::{Labels, PortLabels, engine_sockets, image_name};

/// The state of automatic registration from Docker and Nomad, after the saved services are restored
/// and before the watcher tasks start. A field is `None` if that integration is disabled.
pub(crate) struct Registration {
    docker: Option<Registrar>,
    nomad: Option<Registrar>,
}

impl Registration {
    /// Registers the Docker and Nomad services that the agent's last run has saved in `dir`, the
    /// data directory.
    pub(crate) fn restore(
        config: &RegistrationConfig,
        handle: &AgentHandle,
        dir: Option<&Path>,
        settings: CheckSettings,
    ) -> Self {
        let registrar = |name, enabled: Option<bool>, has_scripts, allowed: &[String]| {
            if enabled != Some(true) {
                return None;
            }
            Some(Registrar::restore(name, handle, dir, settings, has_scripts, allowed))
        };
        let RegistrationConfig { docker, nomad } = config;
        let has_scripts = docker.enable_script_checks;
        Self {
            docker: registrar("docker", docker.enabled, has_scripts, &docker.allowed_services),
            nomad: registrar("nomad", nomad.enabled, false, &nomad.allowed_services),
        }
    }

    /// Starts the tasks that watch Docker and Nomad for services, as far as they are configured.
    pub(crate) fn start(self, config: &RegistrationConfig, node: &NodeHandle) -> Vec<Task> {
        let mut tasks = Vec::new();
        if let Some(registrar) = self.docker {
            tasks.push(Task::start(docker::follow(config.docker.clone(), node.clone(), registrar)));
        }
        if let Some(registrar) = self.nomad {
            tasks.push(Task::start(nomad::follow(config.nomad.clone(), registrar)));
        }
        tasks
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_agent::{
        handle::AgentHandle,
        servers::access::AccessConfig,
        services::{Found, ServiceDefinition, ServiceFields},
    };
    use quorate_catalog::testing::{info, view};

    #[tokio::test]
    async fn nomad_registers_only_allowed_services() {
        let (handle, _parts) = AgentHandle::new(info(), view(20), AccessConfig::default());
        let mut config = RegistrationConfig::default();
        config.nomad.enabled = Some(true);
        config.nomad.allowed_services = vec!["web".into(), "shop-*".into()];
        config.docker.allowed_services = vec!["db".into()];
        let registrars = Registration::restore(&config, &handle, None, CheckSettings::default());
        let found = ["db", "shop", "shop-cart", "web", "web2"].map(|name| {
            let fields = ServiceFields { name: Some(name.into()), ..ServiceFields::default() };
            Found::new(ServiceDefinition::new(fields).unwrap(), None, false)
        });
        let mut nomad = registrars.nomad.unwrap();
        nomad.set("allocation", registrar::Group { services: found.into(), ..Default::default() });
        nomad.apply();
        let registry = handle.local().registry();
        assert_eq!(Vec::from_iter(registry.services().keys()), ["shop-cart", "web"]);
    }
}
