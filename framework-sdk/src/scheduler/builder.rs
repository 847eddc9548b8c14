//! Builder of the scheduler driver.

use tepui_proto::MediaType;
use thiserror::Error;
use tokio::sync::mpsc;

use super::driver::Driver;
use super::events::Events;
use super::handle::Handle;
use super::session::{Session, SessionConfig};
use crate::master_detector::MasterDetector;
use crate::transport::{SetupError, Transport};
use crate::v1;

/// Capacity of the command channel. When it is full, the framework waits.
const COMMAND_QUEUE_CAPACITY: usize = 256;
/// Capacity of the event channel. When it stays full, the driver stops reading its stream.
const EVENT_QUEUE_CAPACITY: usize = 256;

/// Error from building a driver.
#[derive(Debug, Error)]
pub enum BuildError {
    /// At least one master is required.
    #[error("no masters configured")]
    NoMasters,
    /// The HTTP client could not be created.
    #[error(transparent)]
    Transport(#[from] SetupError),
}

/// Configuration of a driver; created by [`Driver::builder`].
#[derive(Debug)]
pub struct DriverBuilder {
    session: SessionConfig,
    masters: Vec<String>,
    media_type: MediaType,
    driver_token: Option<String>,
    manual: bool,
    seed: Option<u64>,
    transport: Option<Transport>,
}

impl DriverBuilder {
    pub(super) fn new(framework: v1::FrameworkInfo) -> Self {
        DriverBuilder {
            session: SessionConfig::new(framework),
            masters: Vec::new(),
            media_type: MediaType::Protobuf,
            driver_token: None,
            manual: false,
            seed: None,
            transport: None,
        }
    }

    /// Sets the `host:port` of the masters. Any of them may be the leader.
    pub fn masters<S: Into<String>>(mut self, masters: impl IntoIterator<Item = S>) -> Self {
        self.masters = masters.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the encoding. The default is protobuf.
    pub fn media_type(mut self, media_type: MediaType) -> Self {
        self.media_type = media_type;
        self
    }

    /// Sends a supervised driver's token with every request.
    pub fn driver_token(mut self, token: impl Into<String>) -> Self {
        self.driver_token = Some(token.into());
        self
    }

    /// Disables automatic acknowledgements. The framework must call [`Handle::acknowledge`].
    pub fn manual_acknowledgements(mut self) -> Self {
        self.manual = true;
        self
    }

    /// Subscribes with offers suppressed for these roles.
    pub fn suppressed_roles<S: Into<String>>(mut self, roles: impl IntoIterator<Item = S>) -> Self {
        self.session.suppressed_roles = roles.into_iter().map(Into::into).collect();
        self
    }

    /// Adjusts the session's backoffs, limits and timeouts.
    pub fn tune(mut self, change: impl FnOnce(&mut SessionConfig)) -> Self {
        change(&mut self.session);
        self
    }

    /// Seeds the backoff jitter. By default the seed is random.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Shares an HTTP client with other parts of the program.
    pub fn transport(mut self, transport: Transport) -> Self {
        self.transport = Some(transport);
        self
    }

    /// Creates the driver with its command handle and event receiver. The driver does nothing until it is run.
    pub fn build(self) -> Result<(Driver, Handle, Events), BuildError> {
        if self.masters.is_empty() {
            return Err(BuildError::NoMasters);
        }

        let transport = match self.transport {
            Some(transport) => transport,
            None => Transport::new()?,
        };
        let session = Session::new(self.session, self.seed.unwrap_or_else(rand::random));
        let (command_sender, commands) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let (event_sender, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);

        let driver = Driver::new(
            session,
            transport,
            MasterDetector::new(self.masters),
            self.media_type,
            self.driver_token,
            commands,
            event_sender,
        );
        let events = Events::new(events, command_sender.clone(), self.manual);
        Ok((driver, Handle::new(command_sender), events))
    }
}
