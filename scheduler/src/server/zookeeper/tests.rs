//! Tests of the ZooKeeper endpoint's wire format and limits. `tests/system/it/clients` runs a real client against it.

use super::*;

fn node(epoch: u64) -> LeaderNode {
    LeaderNode { epoch, elected_wall_ms: 0, data: "{}".into() }
}

fn ints(values: &[i32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_be_bytes()).collect()
}

fn framed(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

fn handshake(seen_zxid: i32) -> Vec<u8> {
    ints(&[0, 0, seen_zxid, 3_600_000, 0, 9, 0])
}

fn session(epoch: u64) -> Session {
    Session::connect(&handshake(0), node(epoch), &mut Vec::new()).unwrap()
}

/// Builds a request that sets a watch.
fn request(opcode: i32, path: &str) -> Vec<u8> {
    [ints(&[1, opcode]), framed(path.as_bytes()), vec![1]].concat()
}

fn respond(session: &mut Session, request: &[u8]) -> Vec<u8> {
    let mut output = Vec::new();
    session.handle_request(request, &mut output).unwrap();
    output
}

fn change(session: &mut Session, epoch: u64) -> Vec<u8> {
    let mut output = Vec::new();
    session.change_leader(node(epoch), &mut output);
    output
}

fn event(kind: i32, path: &str) -> Vec<u8> {
    framed(&[ints(&[-1, -1, -1, 0, kind, 3]), framed(path.as_bytes())].concat())
}

#[test]
fn the_handshake_keeps_the_session_and_rejects_a_client_that_is_ahead() {
    for flag in [vec![], vec![0]] {
        let mut output = Vec::new();
        Session::connect(&[handshake(7), flag.clone()].concat(), node(7), &mut output).unwrap();
        assert_eq!(output, framed(&[ints(&[0, 40_000, 0, 9, 16, 0, 0, 0, 0]), flag].concat()));
    }
    assert!(Session::connect(&handshake(8), node(7), &mut Vec::new()).is_none());
}

#[test]
fn watches_fire_once_and_writes_are_rejected() {
    let (mut session, path) = (session(7), "/mesos/json.info_0000000007");
    let children = [ints(&[1, 0, 7, 0, 1]), framed(b"json.info_0000000007")].concat();
    assert_eq!(respond(&mut session, &request(8, "/mesos")), framed(&children));
    assert_eq!(respond(&mut session, &request(12, "/mesos")).len(), 4 + children.len() + 68);
    assert_eq!(respond(&mut session, &request(4, path))[20..26], framed(b"{}"));
    assert!(change(&mut session, 7).is_empty());
    assert_eq!(change(&mut session, 8), [event(2, path), event(4, "/mesos")].concat());
    assert!(change(&mut session, 9).is_empty());
    for (opcode, path, error) in [(4, path, -101), (1, "/mesos", -110), (1, "/a", -6), (2, "/mesos", -6)] {
        assert_eq!(respond(&mut session, &request(opcode, path)), ints(&[16, 1, 0, 9, error]));
    }
}

#[test]
fn a_reconnected_client_gets_the_event_that_it_missed() {
    let set_watches = [ints(&[-8, 101, 0, 7, 0, 0, 1]), framed(b"/mesos")].concat();
    let expected = [event(4, "/mesos"), ints(&[16, -8, 0, 8, 0])].concat();
    assert_eq!(respond(&mut session(8), &set_watches), expected);
    let mut current = session(7);
    assert_eq!(respond(&mut current, &set_watches), ints(&[16, -8, 0, 7, 0]));
    assert_eq!(change(&mut current, 8), event(4, "/mesos"));
    for length in 0..set_watches.len() {
        assert_eq!(current.handle_request(&set_watches[..length], &mut Vec::new()), None);
    }
}

#[tokio::test]
async fn a_leader_that_listens_on_all_addresses_is_published_with_its_advertised_one() {
    let leader =
        LeaderRecord { hostname: "10.1.2.3".into(), ip: "0.0.0.0".into(), port: 5, ..Default::default() };
    let info: serde_json::Value = serde_json::from_slice(&build_node(1, leader).await.data).unwrap();
    assert_eq!((&info["address"]["ip"], &info["pid"]), (&"10.1.2.3".into(), &"master@10.1.2.3:5".into()));
}

#[tokio::test]
async fn connections_and_frames_are_bounded_and_a_stale_master_disconnects_its_clients() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, leader) = watch::channel(Some(node(1)));
    let tracker = TaskTracker::new();
    tracker.spawn(accept_connections(listener, leader, tracker.clone(), CancellationToken::new()));
    let connect = async || {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(&framed(&handshake(0))).await.ok()?;
        read_frame(&mut stream, &mut BytesMut::new()).await.map(|_| stream)
    };
    let assert_closed = async |mut stream: TcpStream| {
        // Half of the session timeout, which would close it too.
        assert!(timeout(Duration::from_secs(20), stream.read_u8()).await.unwrap().is_err());
    };
    let mut streams = Vec::new();
    for _ in 0..MAX_CONNECTIONS_PER_ADDRESS {
        streams.push(connect().await.unwrap());
    }
    assert!(connect().await.is_none());
    streams[0].write_u32(MAX_FRAME_BYTES as u32 + 1).await.unwrap();
    assert_closed(streams.remove(0)).await;
    streams.push(connect().await.unwrap());
    sender.send_replace(None);
    for stream in streams {
        assert_closed(stream).await;
    }
    assert!(connect().await.is_none());
}
