//! `CheckpointClient`: opens a driver's store through its register, and writes, reads and releases its files.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tepui_checkpoints::protocol::{self, CHECKSUM_HEADER, DirectoryListing, PATH};
use tepui_checkpoints::{
    Checksum, FileId, MAX_FILE_BYTES, REGISTER_KEY, Refusal, Retention, StoreId, StoreRecord,
};
use tepui_proto::MediaType;
use tokio::time::{Instant, timeout_at};

use super::CheckpointError;
use super::exchange::STALL_TIMEOUT;
use super::fan_out::{FanOut, MasterPool, Spread};
use crate::environment::DriverEnvironment;
use crate::operator::Client;
use crate::state_store::{Cas, RegisterClient, RegisterReader};
use crate::transport::{DRIVER_TOKEN, REGISTER_TOKEN, Request};

const DEFAULT_RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a write grows by a second for this many bytes.
const MIN_BYTES_PER_SECOND: u64 = 256 << 10;
/// How long a listing waits for the voters beyond a majority.
const LISTING_LINGER: Duration = Duration::from_millis(300);
const SUPPORT_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_CAS_ATTEMPTS: usize = 10;

/// The live files in a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing {
    /// Lengths by name.
    pub files: BTreeMap<String, u64>,
    /// The voters that did not respond, always a minority. A file that awaits repair may exist only on them.
    pub unreachable: Vec<String>,
    /// The lowest bound on the size of the whole store, if the masters report it.
    pub max_bytes: Option<u64>,
}

/// Client of one driver's checkpoint store. Clones share connections.
#[derive(Clone)]
pub struct CheckpointClient {
    shared: Arc<OpenStore>,
    retry_timeout: Duration,
}

struct OpenStore {
    id: StoreId,
    secret: String,
    pool: MasterPool,
    /// Name and value of the header that authenticates a driver or its task.
    token: Option<(&'static str, String)>,
    /// Only the driver has it.
    registers: Option<RegisterClient>,
}

impl CheckpointClient {
    /// Opens the store of the calling driver, and creates it on first use.
    pub async fn create(client: Client, environment: &DriverEnvironment) -> Result<Self, CheckpointError> {
        let DriverEnvironment { name, generation, token, .. } = environment;
        let registers = RegisterClient::new(client.clone(), name, *generation, token);
        let registers = registers.retry_timeout(DEFAULT_RETRY_TIMEOUT);

        let random = || format!("{:032x}", rand::random::<u128>());
        let fresh = StoreRecord::new(random(), random() + random().as_str());
        let record =
            Box::pin(update_record(&registers, name, |found| Ok(found.is_none().then(|| fresh.clone()))))
                .await?;

        Ok(Self::new(OpenStore {
            id: StoreId::new(name, &record.id)?,
            secret: record.secret,
            pool: MasterPool::new(client, Some(*generation)),
            token: Some((DRIVER_TOKEN, token.clone())),
            registers: Some(registers),
        }))
    }

    /// Opens the store of `driver`: for one of its tasks with the
    /// [register token](crate::environment::REGISTER_TOKEN), or else with the credentials of `client`.
    pub async fn open(
        client: Client,
        driver: &str,
        register_token: Option<&str>,
    ) -> Result<Self, CheckpointError> {
        let mut reader = RegisterReader::new(client.clone(), driver).retry_timeout(DEFAULT_RETRY_TIMEOUT);
        if let Some(token) = register_token {
            reader = reader.token(token);
        }

        let value = Box::pin(reader.lookup(REGISTER_KEY)).await?.value.ok_or_else(|| no_store(driver))?;
        let record = decode_record(&value)?;
        Ok(Self::new(OpenStore {
            id: StoreId::new(driver, &record.id)?,
            secret: record.secret,
            pool: MasterPool::new(client, None),
            token: register_token.map(|token| (REGISTER_TOKEN, token.to_owned())),
            registers: None,
        }))
    }

    /// Checks that no master that responds is of a release without a checkpoint store.
    pub async fn check_support(client: &Client) -> Result<(), CheckpointError> {
        let transport = client.caller().transport();
        let detector = client.caller().detector();
        let ask_all = |path: &'static str| {
            join_all(detector.masters().into_iter().map(move |address| async move {
                let response =
                    transport.send(&address, &Request::get(path).answer_within(SUPPORT_TIMEOUT)).await;
                Some((address, response.ok()?))
            }))
        };

        // The client may have been given only some of the masters.
        for (_, response) in ask_all("/redirect").await.into_iter().flatten() {
            detector.learn(&response.masters);
        }

        match ask_all(PATH).await.into_iter().flatten().find(|(_, response)| response.status == 404) {
            Some((address, _)) => Err(CheckpointError::old_release(&address)),
            None => Ok(()),
        }
    }

    fn new(store: OpenStore) -> Self {
        Self { shared: Arc::new(store), retry_timeout: DEFAULT_RETRY_TIMEOUT }
    }

    /// Sets how long each call retries. The default is ten seconds. A transfer in progress may take longer.
    pub fn retry_timeout(mut self, timeout: Duration) -> Self {
        self.retry_timeout = timeout;
        self
    }

    /// Returns 64 random hexadecimal digits that all clients of this store share.
    pub fn secret(&self) -> &str {
        &self.shared.secret
    }

    /// Returns whether the rate bound has delayed a write of this client in the last ten seconds.
    pub fn is_throttled(&self) -> bool {
        self.shared.pool.is_throttled()
    }

    /// Stores a file durably on a majority of the masters. A master that has the name keeps its copy, so all writers of
    /// one name must write equivalent content.
    pub async fn put(&self, dir: &str, name: &str, content: Bytes) -> Result<(), CheckpointError> {
        let file = self.locate(dir, name)?;
        if file.purged_directory().is_some() {
            return Err(CheckpointError::Invalid(format!("the directory name {dir:?} is reserved")));
        }
        if content.len() as u64 > MAX_FILE_BYTES {
            return Err(CheckpointError::Invalid(format!(
                "{file} has {} bytes, and the cluster keeps files of up to 1 GiB; move the checkpoint to S3",
                content.len()
            )));
        }
        self.write(&file, content).await
    }

    /// Returns the verified content of a file.
    pub async fn get(&self, dir: &str, name: &str) -> Result<Bytes, CheckpointError> {
        self.read(&self.locate(dir, name)?, "").await
    }

    /// Returns the length of a file in bytes.
    pub async fn length(&self, dir: &str, name: &str) -> Result<u64, CheckpointError> {
        Ok(protocol::decode(&self.read(&self.locate(dir, name)?, "?length").await?)?)
    }

    /// Lists the files in a directory that are not garbage.
    pub async fn list(&self, dir: &str) -> Result<Listing, CheckpointError> {
        let request = Request::get(format!("{PATH}/{}", self.shared.id.join(dir)?));
        let mut fan_out = self.fan_out(request.answer_within(STALL_TIMEOUT), Spread::AllAtOnce);

        let mut bodies = Vec::new();
        while !fan_out.tally.has_majority() {
            bodies.extend(fan_out.next().await?);
        }

        let deadline = Instant::now() + LISTING_LINGER;
        while !fan_out.tally.list_outstanding().is_empty()
            && let Ok(Ok(body)) = timeout_at(deadline, fan_out.next()).await
        {
            bodies.extend(body);
        }

        let mut merged = DirectoryListing::default();
        for body in bodies {
            let listing: DirectoryListing = protocol::decode(&body)?;
            merged.files.extend(listing.files);
            merged.purged_below = merged.purged_below.max(listing.purged_below);
            merged.max_bytes = merged.max_bytes.into_iter().chain(listing.max_bytes).min();
        }
        Ok(Listing {
            files: merged.files.split_off(&merged.purged_below),
            unreachable: fan_out.tally.list_outstanding(),
            max_bytes: merged.max_bytes,
        })
    }

    /// Commits retention rules, after which the masters delete the garbage. Other directories keep their rules. Only
    /// the driver's latest generation can do this.
    pub async fn retain(&self, rules: &[(&str, Retention)]) -> Result<(), CheckpointError> {
        let Some(registers) = self.shared.registers.clone() else {
            return Err(CheckpointError::Denied(
                "only the driver can release its checkpoint files".to_owned(),
            ));
        };
        let store = &self.shared.id;
        for (dir, _) in rules {
            store.join(dir)?;
        }

        let advance = |found: Option<&StoreRecord>| match found {
            Some(record) if StoreId::new(store.driver(), &record.id)? == *store => Ok(record.advance(rules)?),
            _ => Err(no_store(store.driver())),
        };
        Box::pin(update_record(&registers.retry_timeout(self.retry_timeout), store.driver(), advance))
            .await?;
        Ok(())
    }

    /// Deletes the names that sort before `below`, which can then never be written again. Only an operator can do
    /// this: in [`super::DEAD_LETTERS`] at any time, and in other directories once the driver has ended.
    pub async fn purge(&self, dir: &str, below: &str) -> Result<(), CheckpointError> {
        match self.write(&self.shared.id.join(dir)?.to_purge_marker(below)?, Bytes::new()).await {
            // An earlier purge went further.
            Err(CheckpointError::Obsolete(_)) => Ok(()),
            result => result,
        }
    }

    fn locate(&self, dir: &str, name: &str) -> Result<FileId, Refusal> {
        self.shared.id.join(dir)?.join(name)
    }

    async fn write(&self, file: &FileId, content: Bytes) -> Result<(), CheckpointError> {
        let checksum = Checksum::of(&content);
        let request = Request::post(format!("{PATH}/{file}"), MediaType::Json, content)
            .header("content-type", "application/octet-stream")
            .header(CHECKSUM_HEADER, &checksum.crc32c.to_string())
            .answer_within(STALL_TIMEOUT + Duration::from_secs(checksum.bytes / MIN_BYTES_PER_SECOND));

        let mut fan_out = self.fan_out(request, Spread::AllAtOnce);
        loop {
            fan_out.next().await?;
            if let Some(outcome) = fan_out.tally.decide_write() {
                outcome?;
                fan_out.detach(checksum.bytes);
                return Ok(());
            }
        }
    }

    async fn read(&self, file: &FileId, query: &str) -> Result<Bytes, CheckpointError> {
        let request = Request::get(format!("{PATH}/{file}{query}")).answer_within(STALL_TIMEOUT);
        let mut fan_out = self.fan_out(request, Spread::Hedged);
        loop {
            if let Some(body) = fan_out.next().await? {
                return Ok(body);
            }

            let Some(refusal) = fan_out.tally.decide_failed_read() else { continue };
            return Err(match refusal {
                Refusal::Corrupt => {
                    CheckpointError::Corrupt(format!("no master has an intact copy of {file}"))
                }
                Refusal::Garbage(reason) => CheckpointError::NotFound(reason),
                _ => CheckpointError::NotFound(format!("no master has {file}")),
            });
        }
    }

    fn fan_out(&self, mut request: Request, spread: Spread) -> FanOut<'_> {
        if let Some((name, token)) = &self.shared.token {
            request = request.header(name, token);
        }
        FanOut::new(&self.shared.pool, request, spread, self.retry_timeout)
    }
}

/// Writes the record that `change` returns, if any, and returns the record that the register then has.
async fn update_record(
    registers: &RegisterClient,
    driver: &str,
    change: impl Fn(Option<&StoreRecord>) -> Result<Option<StoreRecord>, CheckpointError>,
) -> Result<StoreRecord, CheckpointError> {
    for _ in 0..MAX_CAS_ATTEMPTS {
        let entry = registers.lookup(REGISTER_KEY).await?;
        if entry.generation > registers.generation() {
            return Err(CheckpointError::Fenced { generation: entry.generation });
        }

        let found = entry.value.as_deref().map(decode_record).transpose()?;
        let Some(next) = change(found.as_ref())? else { return found.ok_or_else(|| no_store(driver)) };
        match registers.cas(REGISTER_KEY, entry.version, next.encode().into()).await? {
            Cas::Ok(_) => return Ok(next),
            Cas::Conflict { .. } => {}
            Cas::Fenced { generation } => return Err(CheckpointError::Fenced { generation }),
        }
    }
    Err(CheckpointError::Unavailable(format!("the register {REGISTER_KEY} has too many concurrent writes")))
}

fn decode_record(value: &[u8]) -> Result<StoreRecord, CheckpointError> {
    StoreRecord::decode(value).ok_or_else(|| {
        CheckpointError::Unsupported(format!(
            "the register {REGISTER_KEY} has an unknown format; use the release that wrote it"
        ))
    })
}

fn no_store(driver: &str) -> CheckpointError {
    CheckpointError::NoStore(format!("the cluster keeps no checkpoint of '{driver}'"))
}

impl fmt::Debug for CheckpointClient {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("CheckpointClient").field("store", &self.shared.id).finish_non_exhaustive()
    }
}
