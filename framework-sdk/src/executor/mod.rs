//! Client of the Mesos v1 executor API, for custom executors.
//!
//! [`Driver`] subscribes to the agent, retries status updates until they are acknowledged, and resubscribes after an
//! agent restart with the unacknowledged tasks and updates. The executor sends through a [`Handle`] and receives
//! through [`Events`]. All decisions are made by a session that does no I/O.
//!
//! ```no_run
//! use tepui_sdk::executor::{Driver, Event, ExecutorEnvironment};
//! use tepui_sdk::v1::TaskState;
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let (driver, handle, mut events) = Driver::new(ExecutorEnvironment::from_env()?)?;
//! let work = async {
//!     while let Some(event) = events.next().await {
//!         match event {
//!             Event::Launch(task) => {
//!                 handle.report(task.task_id.clone(), TaskState::TaskRunning).await?;
//!                 // … do what the task says …
//!                 handle.report(task.task_id, TaskState::TaskFinished).await?;
//!             }
//!             Event::Shutdown => handle.stop().await?,
//!             _ => {}
//!         }
//!     }
//!     Ok(())
//! };
//! let (ended, worked): (_, Result<(), tepui_sdk::executor::DriverGone>) = tokio::join!(driver.run(), work);
//! worked?;
//! ended?;
//! # Ok(())
//! # }
//! ```

mod driver;
mod environment;
mod event;
mod handle;
mod session;

pub use driver::{Driver, DriverError};
pub use environment::ExecutorEnvironment;
pub use event::Event;
pub use handle::{DriverGone, Events, Handle};
