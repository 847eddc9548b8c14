//! One conversation of a simulated agent with one master: its stream of events, and its calls, one request after the other.
//!
//! Nothing here wakes anybody: whoever has read from the connection looks at its streams next.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use anyhow::Context as _;
use bytes::Bytes;
use h2::RecvStream;
use h2::client::{ResponseFuture, SendRequest};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::{Request, Response};
use tepui_agent_core::Input;
use tepui_proto::recordio::Decoder;
use tepui_proto::tepui::agent_link::{Call, call::Type};
use tepui_proto::{MediaType, wire};

use crate::{Fleet, TOGETHER};

const STREAM_ID: HeaderName = HeaderName::from_static("tepui-agent-stream-id");
const SECRET: HeaderName = HeaderName::from_static("tepui-cluster-secret");
const RECORD_BYTES_MAX: usize = 16 << 20;

/// Returns the answer if it has come.
fn answer(awaited: &mut ResponseFuture) -> anyhow::Result<Option<Response<RecvStream>>> {
    let Poll::Ready(answer) = Pin::new(awaited).poll(&mut Context::from_waker(Waker::noop())) else {
        return Ok(None);
    };
    let answer = answer?;
    anyhow::ensure!(answer.status().is_success(), "{}", answer.status());
    Ok(Some(answer))
}

/// An answer that is a stream of records.
pub(crate) enum Records {
    Awaited(ResponseFuture),
    Open { id: Option<HeaderValue>, body: RecvStream, decoder: Decoder },
}

impl Records {
    pub(crate) fn new(awaited: ResponseFuture) -> Self {
        Self::Awaited(awaited)
    }

    /// Returns the next one if it has come. The end is an error.
    pub(crate) fn next<M: wire::WireMessage>(&mut self) -> anyhow::Result<Option<M>> {
        loop {
            match self {
                Self::Awaited(awaited) => {
                    let Some(answer) = answer(awaited)? else { return Ok(None) };
                    let id = answer.headers().get(STREAM_ID).cloned();
                    *self =
                        Self::Open { id, body: answer.into_body(), decoder: Decoder::new(RECORD_BYTES_MAX) };
                }
                Self::Open { body, decoder, .. } => {
                    if let Some(record) = decoder.next_record()? {
                        return Ok(Some(wire::decode(MediaType::Protobuf, &record)?));
                    }
                    let Poll::Ready(data) = body.poll_data(&mut Context::from_waker(Waker::noop())) else {
                        return Ok(None);
                    };
                    let data = data.context("the end")??;
                    body.flow_control().release_capacity(data.len())?;
                    decoder.push(&data);
                }
            }
        }
    }
}

/// See the module.
pub(crate) struct Talk {
    master: usize,
    sender: SendRequest<Bytes>,
    events: Records,
    waiting: VecDeque<Box<Call>>,
    posted: Option<(Box<Call>, ResponseFuture)>,
}

fn post(
    fleet: &Fleet,
    master: usize,
    sender: &mut SendRequest<Bytes>,
    call: &Call,
    id: Option<&HeaderValue>,
) -> anyhow::Result<ResponseFuture> {
    let body = wire::encode(MediaType::Protobuf, call);
    let mut request = Request::post(fleet.masters[master].link.clone())
        .header(CONTENT_TYPE, HeaderValue::from_static(MediaType::Protobuf.as_str()))
        .header(SECRET, &fleet.secret)
        .header(CONTENT_LENGTH, body.len());
    if let Some(id) = id {
        request = request.header(STREAM_ID, id);
    }
    let (answer, mut stream) = sender.send_request(request.body(())?, false)?;
    stream.send_data(body, true)?;
    Ok(answer)
}

impl Talk {
    /// Begins with REGISTER or ATTACH.
    pub(crate) fn open(
        fleet: &Fleet,
        master: usize,
        mut sender: SendRequest<Bytes>,
        first: &Call,
    ) -> anyhow::Result<Self> {
        let events = Records::new(post(fleet, master, &mut sender, first, None)?);
        Ok(Self { master, sender, events, waiting: VecDeque::new(), posted: None })
    }

    /// Lets a call wait for [`Self::go_on`].
    pub(crate) fn add(&mut self, call: Box<Call>) {
        self.waiting.push_back(call);
    }

    /// Returns what the core is to hear next, if anything has come.
    pub(crate) fn heard(&mut self) -> anyhow::Result<Option<Input>> {
        if let Some((_, awaited)) = &mut self.posted
            && answer(awaited)?.is_some()
        {
            return Ok(self.posted.take().map(|(call, _)| Input::Taken(call)));
        }
        Ok(self.events.next()?.map(|event| Input::MasterEvent(Box::new(event))))
    }

    /// Posts what waits, unless a request is on its way.
    pub(crate) fn go_on(&mut self, fleet: &Fleet) -> anyhow::Result<()> {
        let (None, Records::Open { id, .. }) = (&self.posted, &self.events) else { return Ok(()) };
        let Some(mut call) = self.waiting.pop_front() else { return Ok(()) };
        // What waits travels together, as a real agent's calls do.
        while call.more.len() + 1 < TOGETHER
            && call.r#type() != Type::Tell
            && let Some(next) = self.waiting.pop_front()
        {
            call.more.push(*next);
        }
        let awaited = post(fleet, self.master, &mut self.sender, &call, id.as_ref())?;
        self.posted = Some((call, awaited));
        Ok(())
    }
}
