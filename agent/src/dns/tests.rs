//! Tests of the DNS server on loopback ports, with mock upstream servers, and of the files that tasks get.

use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use hickory_proto::rr::rdata::{A, PTR};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use socket2::SockRef;
use tepui_proto::dns::zone::{ZoneInstance, ZoneService, ZoneUpdate};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::answer::{DnsQuery, Transport, is_truncated, to_name};
use super::forward::{read_message, write_message};
use super::host_config::{HostResolver, rewrite_nsswitch};
use super::server::{MAX_WAITING_QUERIES, is_local};
use super::tcp_port::TcpPort;
use super::zone::Zone;
use super::{DnsService, DnsSockets, replica};

const TEST_TIMEOUT: Duration = Duration::from_secs(30);
const AGENT_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));

/// An instance is ready if it has a port.
fn instance(index: u32, address: &str, port: Option<u32>) -> ZoneInstance {
    ZoneInstance::new(Some(index), address.to_owned(), port.map(|port| vec![port]))
}

fn create_update(name: &str, instances: Vec<ZoneInstance>) -> ZoneUpdate {
    let service = ZoneService::new(name.to_owned(), vec!["my_sql".to_owned()], instances);
    ZoneUpdate::incremental(name.to_owned(), vec![service])
}

fn create_zone() -> Zone {
    let instances = vec![
        instance(0, "10.0.0.1", Some(31000)),
        // The successor of index 1, and its predecessor.
        instance(1, "10.0.0.2", None),
        instance(1, "10.0.0.3", Some(31001)),
        instance(2, "10.0.0.1", Some(31002)),
        instance(3, "fd00::", Some(31003)),
    ];
    let many =
        (0..2000).map(|index| instance(index, &format!("10.1.{}.{}", index / 250, index % 250), Some(80)));

    let mut zone = Zone::default();
    zone.apply(create_update("my_db.web.tepui", instances));
    zone.apply(create_update("starting.web.tepui", vec![instance(0, "10.0.0.4", None)]));
    zone.apply(create_update("many.web.tepui", many.collect()));
    zone
}

fn create_query(name: &str, kind: RecordType) -> Message {
    let mut query = Message::new(7, MessageType::Query, OpCode::Query);
    query.queries.push(Query::query(to_name(name).unwrap(), kind));
    query
}

fn answer(query: &Message, transport: Transport) -> Vec<u8> {
    let query = DnsQuery::parse(&query.to_vec().unwrap(), transport).unwrap();
    query.answer(&create_zone(), &query.zone_name().unwrap(), &mut rand::rng())
}

/// Returns the response code, or the sorted answers.
fn describe(bytes: &[u8]) -> String {
    let response = Message::from_vec(bytes).unwrap();
    if response.response_code != ResponseCode::NoError {
        return format!("{:?}", response.response_code);
    }
    let mut answers: Vec<String> = response.answers.iter().map(|record| record.data.to_string()).collect();
    answers.sort();
    answers.join(", ")
}

#[test]
fn services_list_ready_instances_and_instances_resolve_before_they_are_ready() {
    let targets = "0 1 31000 0.my_db.web.tepui., 0 1 31001 ip-10-0-0-3.tepui., 0 1 31002 2.my_db.web.tepui., \
                   0 1 31003 3.my_db.web.tepui.";
    for (name, kind, expected) in [
        ("my_db.web.tepui", RecordType::A, "10.0.0.1, 10.0.0.3"),
        ("My_DB.Web.TEPUI", RecordType::AAAA, "fd00::"),
        ("1.my_db.web.tepui", RecordType::A, "10.0.0.2"),
        ("1.my_db.web.tepui", RecordType::AAAA, ""),
        ("_my_sql._tcp.my_db.web.tepui", RecordType::SRV, targets),
        ("_my_sql._tcp.my_db.web.tepui", RecordType::A, ""),
        ("starting.web.tepui", RecordType::A, ""),
        ("0.starting.web.tepui", RecordType::A, "10.0.0.4"),
        ("ip-10-0-0-3.tepui", RecordType::A, "10.0.0.3"),
        ("ip-fd00-0-0-0-0-0-0-0.tepui", RecordType::AAAA, "fd00::"),
        ("web.tepui", RecordType::A, ""),
        ("4.my_db.web.tepui", RecordType::A, "NXDomain"),
        ("01.my_db.web.tepui", RecordType::A, "NXDomain"),
        ("my_db.other.tepui", RecordType::A, "NXDomain"),
        ("_http._tcp.my_db.web.tepui", RecordType::SRV, "NXDomain"),
        ("www.example.test.web.tepui", RecordType::A, "NXDomain"),
    ] {
        let bytes = answer(&create_query(name, kind), Transport::Udp);
        assert_eq!(describe(&bytes), expected, "{name} {kind}");

        let response = Message::from_vec(&bytes).unwrap();
        assert!(response.queries[0].name.eq_case(&to_name(name).unwrap()));
        assert!(response.answers.iter().all(|record| record.ttl == 1));
        assert!(response.authorities.is_empty(), "an SOA record would let resolvers cache a missing name");
    }
}

#[test]
fn a_dot_inside_a_label_does_not_form_a_name() {
    let mut query = create_query("x", RecordType::A);
    query.queries[0].name = Name::from_labels([&b"my_db.web"[..], &b"tepui"[..]]).unwrap();
    assert_eq!(describe(&answer(&query, Transport::Udp)), "");
}

#[test]
fn a_large_response_is_truncated_over_udp_and_whole_over_tcp() {
    for (name, kind, whole) in
        [("many.web.tepui", RecordType::A, 1000), ("_my_sql._tcp.many.web.tepui", RecordType::SRV, 300)]
    {
        let mut query = create_query(name, kind);
        let response = Message::from_vec(&answer(&query, Transport::Tcp)).unwrap();
        assert_eq!((response.truncation, response.answers.len()), (false, whole));

        for max_bytes in [512, 1232] {
            let bytes = answer(&query, Transport::Udp);
            let response = Message::from_vec(&bytes).unwrap();
            assert!((max_bytes - 64..=max_bytes).contains(&bytes.len()), "{}", bytes.len());
            assert!(response.truncation && !response.answers.is_empty());
            assert_eq!(response.edns.is_some(), query.edns.is_some());
            assert_eq!(response.to_vec().unwrap().len(), bytes.len(), "no partial record follows");

            let mut edns = Edns::new();
            edns.set_max_payload(1232);
            query.edns = Some(edns);
        }
    }
}

#[test]
fn malformed_messages_are_rejected_and_responses_are_ignored() {
    let reject =
        |bytes: &[u8]| DnsQuery::parse(bytes, Transport::Udp).err().unwrap().map(|bytes| describe(&bytes));
    let query = create_query("my_db.web.tepui", RecordType::A);
    let bytes = query.to_vec().unwrap();

    for length in 0..bytes.len() {
        assert_eq!(reject(&bytes[..length]).as_deref(), (length >= 12).then_some("FormErr"));
    }
    assert_eq!(reject(&query.into_response().to_vec().unwrap()), None);
    let update = Message::new(7, MessageType::Query, OpCode::Update);
    assert_eq!(reject(&update.to_vec().unwrap()).as_deref(), Some("NotImp"));
}

#[test]
fn only_loopback_clients_are_served() {
    assert!(is_local(([127, 0, 0, 1], 1).into()));
    assert!(!is_local(([10, 87, 0, 2], 1).into()));
}

/// A server and its mock upstreams, each on a free port of loopback.
struct TestServer {
    service: Arc<DnsService>,
    udp: SocketAddr,
    tcp: SocketAddr,
    tasks: JoinSet<()>,
}

impl TestServer {
    fn start() -> Self {
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp = SocketAddr::from((Ipv4Addr::LOCALHOST, tepui_testkit::reserve_port()));
        let service = DnsService::new(None, AGENT_IP, create_zone());
        service.set_upstreams(Vec::new());

        let mut server = Self { service, udp: udp.local_addr().unwrap(), tcp, tasks: JoinSet::new() };
        let sockets =
            DnsSockets { address: Ipv4Addr::LOCALHOST, udp, tcp: Some(TcpPort::bind(tcp).unwrap()) };
        server.tasks.spawn(server.service.serve(sockets).unwrap());
        server
    }

    /// Starts an upstream that sends these datagrams for each query.
    async fn start_upstream(&mut self, respond: fn(Message) -> Vec<Message>) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        self.tasks.spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
                for response in respond(Message::from_vec(&buffer[..length]).unwrap().into_response()) {
                    socket.send_to(&response.to_vec().unwrap(), client).await.unwrap();
                }
            }
        });
        address
    }

    async fn ask(&self, name: &str, kind: RecordType) -> String {
        describe(&self.exchange(name, kind).await)
    }

    async fn exchange(&self, name: &str, kind: RecordType) -> Vec<u8> {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.send_to(&create_query(name, kind).to_vec().unwrap(), self.udp).await.unwrap();

        let mut buffer = vec![0; 4096];
        let length = tokio::time::timeout(TEST_TIMEOUT, socket.recv(&mut buffer)).await.unwrap().unwrap();
        buffer[..length].to_vec()
    }
}

fn with_answer(mut response: Message, data: RData) -> Message {
    response.answers.push(Record::from_rdata(response.queries[0].name.clone(), 300, data));
    response
}

fn with_code(mut response: Message, code: ResponseCode) -> Message {
    response.metadata.response_code = code;
    response
}

#[tokio::test]
async fn other_names_go_to_the_first_upstream_that_has_a_definite_response() {
    let mut server = TestServer::start();
    let refusing = server.start_upstream(|response| vec![with_code(response, ResponseCode::Refused)]).await;
    let working = server
        .start_upstream(|response| {
            let mut wrong_id = with_answer(response.clone(), RData::A(A::new(192, 0, 2, 66)));
            let mut wrong_name = wrong_id.clone();
            wrong_id.metadata.id += 1;
            wrong_name.queries[0].name = to_name("other.test").unwrap();
            vec![wrong_id, wrong_name, with_answer(response, RData::A(A::new(192, 0, 2, 1)))]
        })
        .await;

    assert_eq!(server.ask("example.test", RecordType::A).await, "ServFail");
    server.service.set_upstreams(vec![refusing]);
    assert_eq!(server.ask("example.test", RecordType::A).await, "Refused");

    server.service.set_upstreams(vec![refusing, working]);
    assert_eq!(server.ask("example.test", RecordType::A).await, "192.0.2.1");
    assert_eq!(server.ask("tepui.test", RecordType::A).await, "192.0.2.1");
    assert_eq!(server.ask("missing.web.tepui", RecordType::A).await, "NXDomain");
}

#[tokio::test]
async fn a_tcp_connection_carries_several_queries_and_is_forwarded_over_tcp() {
    let mut server = TestServer::start();
    let upstream = TcpListener::bind("127.0.0.1:0").await.unwrap();
    server.service.set_upstreams(vec![upstream.local_addr().unwrap()]);
    server.tasks.spawn(async move {
        let (mut stream, _) = upstream.accept().await.unwrap();
        let query = Message::from_vec(&read_message(&mut stream).await.unwrap()).unwrap();
        let response = with_answer(query.into_response(), RData::A(A::new(192, 0, 2, 1)));
        write_message(&mut stream, &response.to_vec().unwrap()).await.unwrap();
    });

    assert!(is_truncated(&server.exchange("many.web.tepui", RecordType::A).await));
    let mut stream = TcpStream::connect(server.tcp).await.unwrap();
    for (name, expected) in [("example.test", "192.0.2.1"), ("0.my_db.web.tepui", "10.0.0.1")] {
        write_message(&mut stream, &create_query(name, RecordType::A).to_vec().unwrap()).await.unwrap();
        assert_eq!(describe(&read_message(&mut stream).await.unwrap()), expected);
    }
}

#[tokio::test]
async fn another_server_can_take_the_tcp_port_until_a_response_is_truncated() {
    let mut server = TestServer::start();
    assert_eq!(server.ask("0.my_db.web.tepui", RecordType::A).await, "10.0.0.1");
    let other = TcpListener::bind((Ipv4Addr::UNSPECIFIED, server.tcp.port())).await.unwrap();

    let partial = Message::from_vec(&server.exchange("many.web.tepui", RecordType::A).await).unwrap();
    assert!(!partial.truncation && !partial.answers.is_empty());

    // A child that another test is spawning may hold a copy of the socket.
    SockRef::from(&other).shutdown(Shutdown::Read).unwrap();
    let upstream = server.start_upstream(|response| vec![response.truncate()]).await;
    server.service.set_upstreams(vec![upstream]);
    assert!(is_truncated(&server.exchange("example.test", RecordType::A).await));
    TcpStream::connect(server.tcp).await.unwrap();
}

#[tokio::test]
async fn the_tcp_port_is_free_again_after_each_time_that_it_was_open() {
    let number = tepui_testkit::reserve_port();
    let port = TcpPort::bind((Ipv4Addr::LOCALHOST, number).into()).unwrap();
    let bind_all = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, number));

    for _ in 0..2 {
        assert!(port.open_for(Duration::ZERO));
        let listener = port.wait_until_open().await.unwrap();
        let _client = TcpStream::connect((Ipv4Addr::LOCALHOST, number)).await.unwrap();
        let _accepted = listener.accept().await.unwrap();
        assert!(bind_all().await.is_err());

        port.close_when_due().await;
        let other = bind_all().await.unwrap();
        SockRef::from(&other).shutdown(Shutdown::Read).unwrap();
    }
}

#[tokio::test]
async fn names_of_the_zone_resolve_while_no_more_queries_can_be_forwarded() {
    let mut server = TestServer::start();
    let upstream = server.start_upstream(|response| vec![response]).await;
    server.service.set_upstreams(vec![upstream]);

    let all = u32::try_from(MAX_WAITING_QUERIES).unwrap();
    let permits = server.service.waiting_queries.try_acquire_many(all).unwrap();
    assert_eq!(server.ask("example.test", RecordType::A).await, "ServFail");
    assert_eq!(server.ask("0.my_db.web.tepui", RecordType::A).await, "10.0.0.1");

    drop(permits);
    assert_eq!(server.ask("example.test", RecordType::A).await, "");
}

#[tokio::test]
async fn a_host_of_an_instance_gets_a_reverse_name_only_if_the_upstream_has_none() {
    let mut server = TestServer::start();
    let upstream = server
        .start_upstream(|response| match response.queries[0].name.iter().next() {
            Some(b"2") => vec![with_answer(response, RData::PTR(PTR(to_name("two.test").unwrap())))],
            _ => vec![with_code(response, ResponseCode::NXDomain)],
        })
        .await;
    server.service.set_upstreams(vec![upstream]);

    assert_eq!(server.ask("3.0.0.10.in-addr.arpa", RecordType::PTR).await, "ip-10-0-0-3.tepui.");
    assert_eq!(server.ask("1.0.0.10.in-addr.arpa", RecordType::PTR).await, "NXDomain");
    assert_eq!(server.ask("2.0.0.10.in-addr.arpa", RecordType::PTR).await, "two.test.");
    assert_eq!(server.ask("9.0.0.10.in-addr.arpa", RecordType::PTR).await, "NXDomain");

    // A failure of a server that has worked does not mean that the host has no name.
    server.service.set_upstreams(Vec::new());
    assert_eq!(server.ask("2.0.0.10.in-addr.arpa", RecordType::PTR).await, "ServFail");
    assert_eq!(TestServer::start().ask("2.0.0.10.in-addr.arpa", RecordType::PTR).await, "ip-10-0-0-2.tepui.");
}

#[tokio::test]
async fn a_lookup_waits_for_the_zone_that_a_launch_has_overtaken() {
    let service = DnsService::new(None, AGENT_IP, create_zone());
    service.expect_instance("0.my_db.web.tepui");
    service.expect_instance("1.new.web.tepui");
    for name in ["0.my_db.web.tepui", "0.other.web.tepui", "example.test.web.tepui"] {
        assert_eq!(service.find_awaited_until(name), None, "{name}");
    }

    let mut peer = pin!(service.wait_for_launched("0.new.web.tepui"));
    assert!((&mut peer).now_or_never().is_none());
    for (address, is_finished) in [("10.0.0.9", false), ("10.0.0.1", true)] {
        let update = create_update("new.web.tepui", vec![instance(1, address, None)]);
        service.zone.send_modify(|zone| zone.apply(update));
        assert_eq!((&mut peer).now_or_never().is_some(), is_finished);
    }
}

#[tokio::test]
async fn the_last_zone_is_stored_at_a_stop_and_a_corrupt_file_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("zone");
    let (zone, changes) = watch::channel(create_zone());
    let mut removal = create_update("a.b.tepui", Vec::new());
    removal.removed.push("many.web.tepui".to_owned());
    zone.send_modify(|zone| zone.apply(removal));

    let stop = CancellationToken::new();
    stop.cancel();
    replica::store(changes, path.clone(), stop).await;
    let stored = replica::load(&path).to_update();
    assert_eq!((stored.services.len(), &stored), (3, &zone.borrow().to_update()));

    let mut bytes = std::fs::read(&path).unwrap();
    bytes[20] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    assert_eq!(replica::load(&path).version(), "");
}

#[test]
fn a_query_is_forwarded_without_its_cookie() {
    let mut query = create_query("example.test", RecordType::A);
    query.edns = Some(Edns::new());
    let without_cookie = query.to_vec().unwrap();

    let cookie = EdnsOption::Unknown(EdnsCode::Cookie.into(), b"CLIENT00".to_vec());
    query.edns.as_mut().unwrap().options_mut().insert(cookie);
    assert_eq!(DnsQuery::parse(&query.to_vec().unwrap(), Transport::Udp).unwrap().bytes, without_cookie);
}

#[test]
fn a_task_has_only_the_agents_server_and_keeps_the_hosts_domains_and_options() {
    let agent = Ipv4Addr::new(127, 200, 0, 1);
    for (host, hostname, expected) in [
        (
            "nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch .\n",
            "h1",
            "search web.tepui\noptions edns0 trust-ad ndots:2\n",
        ),
        (
            "search a.test b.test # c\nnameserver 192.0.2.1\nnameserver fe80::1%1\nnameserver 192.0.2.3\n\
             options rotate timeout:1\n",
            "h1.other.test",
            "search a.test b.test web.tepui\noptions rotate timeout:1\n",
        ),
        ("nameserver 127.200.0.1\nnameserver x\n", "h1.a.test", "search a.test web.tepui\n"),
        ("options ndots:5\n", "h1", "search web.tepui\noptions ndots:5\n"),
    ] {
        let config = HostResolver::parse(host, hostname, Some(agent)).config.with_agent(agent, "web.tepui");
        assert_eq!(config.render(), format!("nameserver {agent}\n{expected}"));
    }
}

#[test]
fn the_agent_forwards_neither_to_itself_nor_to_a_malformed_address() {
    let agent = Some(Ipv4Addr::new(127, 200, 0, 1));
    for (host, expected) in [
        ("nameserver 127.200.0.1\nnameserver x\n", "[127.0.0.1:53]"),
        ("nameserver 192.0.2.1\nnameserver fe80::1%1\n", "[192.0.2.1:53, [fe80::1%1]:53]"),
    ] {
        assert_eq!(format!("{:?}", HostResolver::parse(host, "h1", agent).upstreams), expected);
    }
}

#[test]
fn nsswitch_changes_only_if_libc_would_not_ask_the_agent() {
    assert_eq!(rewrite_nsswitch("hosts: files mdns4_minimal [NOTFOUND=return] dns resolve\n"), None);
    assert_eq!(rewrite_nsswitch("# hosts: files\npasswd: files\n"), None);
    assert_eq!(rewrite_nsswitch("hosts:\tfiles # dns").unwrap(), "hosts: files dns\n");
    assert_eq!(
        rewrite_nsswitch("hosts: files myhostname resolve [!UNAVAIL=return] dns\npasswd: files sss\n")
            .unwrap(),
        "passwd: files sss\nhosts: files myhostname dns resolve [!UNAVAIL=return] dns\n"
    );
}
