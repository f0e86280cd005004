//! A node bootstraps at most one cluster, whatever its scripted peers respond.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Context, ensure};
use futures::StreamExt as _;
use holdfast_proto::{
    peer::{
        AcceptRequest, AcceptResponse, ChangeMemberRequest, ChangeMemberResponse, DrainRequest,
        DrainResponse, Formation, HelloRequest, HelloResponse, JoinRequest, JoinResponse, Member,
        NodeState, ReportRequest, ReportResponse,
        membership_service_client::MembershipServiceClient,
        membership_service_server::{MembershipService, MembershipServiceServer},
    },
    v1::{StatusRequest, cluster_service_client::ClusterServiceClient},
};
use holdfast_tests::{cluster::Cluster, speed};
use parking_lot::Mutex;
use tokio::{net::TcpListener, task::JoinHandle};
use tonic::{
    Request, Response, Status,
    transport::{Channel, Endpoint, Server},
};
use tracing::info;

use crate::in_process;

/// Of a peer that is least, and of one that is not: a node draws its own between them.
const LEAST: u64 = 1;
const GREATEST: u64 = u64::MAX;
/// Of somebody whom nobody sees.
const UNSEEN: u64 = 2;

/// What a stranger says, and what it was asked.
#[derive(Debug, Default)]
struct MockPeerState {
    incarnation: u64,
    address: String,
    state: NodeState,
    cluster_id: String,
    formation: Option<Formation>,
    /// Beside itself; whoever says hello, if there are none.
    sees: Vec<u64>,
    accepts: bool,
    expect: u32,
    /// Who said hello.
    caller: Option<Member>,
    callers: BTreeSet<u64>,
    hellos: usize,
    proposals: Vec<Formation>,
    joins: usize,
}

/// A peer that says what a test makes it say.
struct MockPeer {
    address: SocketAddr,
    mock: Arc<Mutex<MockPeerState>>,
    serving: JoinHandle<Result<(), tonic::transport::Error>>,
}

struct MockPeerService(Arc<Mutex<MockPeerState>>);

#[tonic::async_trait]
impl MembershipService for MockPeerService {
    async fn hello(
        &self,
        request: Request<HelloRequest>,
    ) -> Result<Response<HelloResponse>, Status> {
        let caller = request.into_inner().self_.unwrap_or_default();
        let mut mock = self.0.lock();
        mock.hellos += 1;
        mock.callers.insert(caller.incarnation);
        let others = if mock.sees.is_empty() {
            mock.callers.iter().copied().collect()
        } else {
            mock.sees.clone()
        };
        mock.caller = Some(caller);
        Ok(Response::new(HelloResponse {
            supported_feature_level: holdfast_proto::feature_level::FLOOR,
            self_: Some(mock.member()),
            state: mock.state.into(),
            cluster_id: mock.cluster_id.clone(),
            expect: mock.expect,
            sees: [others, vec![mock.incarnation]].concat(),
            formation: mock.formation.clone(),
            ..Default::default()
        }))
    }

    async fn accept(
        &self,
        request: Request<AcceptRequest>,
    ) -> Result<Response<AcceptResponse>, Status> {
        let mut mock = self.0.lock();
        mock.proposals.extend(request.into_inner().formation);
        Ok(Response::new(AcceptResponse {
            accepted: mock.accepts,
            refusal: "not yet".into(),
        }))
    }

    async fn join(&self, _: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        self.0.lock().joins += 1;
        Ok(Response::new(JoinResponse::default()))
    }

    async fn change_member(
        &self,
        _: Request<ChangeMemberRequest>,
    ) -> Result<Response<ChangeMemberResponse>, Status> {
        Err(Status::unavailable("a stranger"))
    }

    async fn report(&self, _: Request<ReportRequest>) -> Result<Response<ReportResponse>, Status> {
        Err(Status::unavailable("a stranger"))
    }

    async fn drain(&self, _: Request<DrainRequest>) -> Result<Response<DrainResponse>, Status> {
        Err(Status::unavailable("a stranger"))
    }
}

impl MockPeerState {
    fn member(&self) -> Member {
        Member {
            name: "stranger".into(),
            incarnation: self.incarnation,
            peer_address: self.address.clone(),
            ..Default::default()
        }
    }
}

impl MockPeer {
    async fn start(incarnation: u64) -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let state = NodeState::Empty;
        let mock = Arc::new(Mutex::new(MockPeerState {
            incarnation,
            address: address.to_string(),
            expect: 2,
            state,
            ..Default::default()
        }));
        let server = Server::builder()
            .add_service(MembershipServiceServer::new(MockPeerService(mock.clone())));
        let accepted = tokio_stream::wrappers::TcpListenerStream::new(listener).boxed();
        Ok(Self {
            address,
            mock,
            serving: tokio::spawn(server.serve_with_incoming(accepted)),
        })
    }

    fn update(&self, change: impl FnOnce(&mut MockPeerState)) {
        change(&mut self.mock.lock());
    }

    fn proposals(&self) -> Vec<Formation> {
        self.mock.lock().proposals.clone()
    }

    /// Until the node has met it so often again: each round of forming begins with it.
    async fn is_met(&self, cluster: &Cluster, times: usize) -> anyhow::Result<()> {
        let before = self.mock.lock().hellos;
        cluster
            .until("the node looks around", async || {
                self.mock.lock().hellos >= before + times
            })
            .await
    }
}

impl Drop for MockPeer {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

/// One node that expects two, and a stranger in the other's place.
async fn beside(
    stranger: &MockPeer,
) -> anyhow::Result<(Cluster, MembershipServiceClient<Channel>, Member)> {
    let setup = in_process()
        .nodes(1, 2)
        .extra("storage: {engine: memory}")
        .discover(vec![vec![stranger.address]]);
    let mut cluster = setup.configure()?;
    cluster.start_node(0).await?;
    stranger.is_met(&cluster, 1).await?;
    let node = stranger
        .mock
        .lock()
        .caller
        .clone()
        .context("who said hello")?;
    let door =
        Endpoint::from_shared(format!("http://{}", cluster.addresses(0).peer))?.connect_lazy();
    Ok((cluster, MembershipServiceClient::new(door), node))
}

async fn readiness(cluster: &Cluster) -> String {
    cluster
        .admin(0, "/readyz")
        .await
        .map(|(_, body)| body)
        .unwrap_or_default()
}

async fn cluster_id(cluster: &Cluster) -> anyhow::Result<String> {
    Ok(ClusterServiceClient::new(cluster.channel(0))
        .status(StatusRequest {})
        .await?
        .into_inner()
        .cluster_id)
}

/// What a node answers to a proposal: nothing if it accepts.
async fn refusal(
    node: &mut MembershipServiceClient<Channel>,
    formation: &Formation,
    proposer: u64,
) -> anyhow::Result<String> {
    let answer = node
        .accept(AcceptRequest {
            formation: Some(formation.clone()),
            proposer,
        })
        .await?
        .into_inner();
    Ok(if answer.accepted {
        String::new()
    } else {
        answer.refusal
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proposal_that_not_all_have_accepted_forms_nothing_and_is_never_changed()
-> anyhow::Result<()> {
    let stranger = MockPeer::start(GREATEST).await?;
    let (cluster, mut node, _) = beside(&stranger).await?;
    info!("--- the other one does not accept");
    cluster
        .until("it asks twice", async || stranger.proposals().len() >= 2)
        .await?;
    cluster
        .until("it says so", async || {
            readiness(&cluster)
                .await
                .contains("1 of 2 nodes have accepted the bootstrap proposal")
        })
        .await?;
    stranger.is_met(&cluster, 3).await?;
    assert_eq!(
        cluster_id(&cluster).await?,
        "",
        "it formed a cluster of one"
    );

    info!("--- it accepts no other one");
    let mine = stranger.proposals()[0].clone();
    let theirs = Formation {
        cluster_id: "theirs".into(),
        ..mine.clone()
    };
    assert_eq!(
        refusal(&mut node, &theirs, mine.members[0].incarnation).await?,
        "this node has accepted another bootstrap proposal"
    );

    info!("--- nor does it join a cluster in its place");
    stranger.update(|mock| (mock.state, mock.cluster_id) = (NodeState::Formed, "theirs".into()));
    stranger.is_met(&cluster, 4).await?;
    assert_eq!(
        stranger.mock.lock().joins,
        0,
        "it wanted to join another cluster"
    );

    info!("--- the other one accepts");
    stranger.update(|mock| {
        (mock.state, mock.cluster_id, mock.accepts) = (NodeState::Empty, String::new(), true)
    });
    cluster
        .until("it is formed", async || {
            cluster_id(&cluster)
                .await
                .is_ok_and(|id| id == mine.cluster_id)
        })
        .await?;
    ensure!(
        stranger
            .proposals()
            .iter()
            .all(|proposal| *proposal == mine),
        "{:?}",
        stranger.proposals()
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_proposer_accepts_only_valid_proposals() -> anyhow::Result<()> {
    let stranger = MockPeer::start(LEAST).await?;
    let (cluster, mut node, me) = beside(&stranger).await?;
    stranger.is_met(&cluster, 4).await?;
    assert_eq!(stranger.proposals(), [], "it is not for it to propose");

    info!("--- what it does not accept");
    let other = stranger.mock.lock().member();
    let of = |members: [&Member; 2]| {
        let members = members
            .into_iter()
            .zip(1..)
            .map(|(member, id)| Member {
                id,
                ..member.clone()
            })
            .collect();
        Formation {
            cluster_id: "formed".into(),
            members,
            shards: 1,
            epoch: 1,
            ..Default::default()
        }
    };
    let unseen = Member {
        incarnation: UNSEEN,
        ..other.clone()
    };
    assert_eq!(
        refusal(&mut node, &of([&unseen, &me]), UNSEEN).await?,
        "this node cannot reach all of the proposed members"
    );
    let least = "the proposal comes from the wrong node or does not match `cluster.expect`";
    assert_eq!(
        refusal(&mut node, &of([&other, &me]), me.incarnation).await?,
        least
    );
    let learner = Member {
        learner_only: true,
        ..other.clone()
    };
    assert_eq!(
        refusal(&mut node, &of([&learner, &me]), LEAST).await?,
        "a node with `node.role: learner` cannot bootstrap a cluster"
    );
    let sharded = Formation {
        shards: 7,
        ..of([&other, &me])
    };
    assert_eq!(
        refusal(&mut node, &sharded, LEAST).await?,
        "`cluster.shards` differs between the nodes"
    );
    assert_eq!(cluster_id(&cluster).await?, "");

    info!("--- what it accepts, again and again, and nothing else");
    let formation = of([&other, &me]);
    for _ in 0..2 {
        assert_eq!(refusal(&mut node, &formation, LEAST).await?, "");
        let another = Formation {
            cluster_id: "another".into(),
            ..formation.clone()
        };
        assert_eq!(
            refusal(&mut node, &another, LEAST).await?,
            "this node has accepted another bootstrap proposal"
        );
    }
    stranger.update(|mock| {
        (mock.state, mock.formation) = (NodeState::Accepted, Some(formation.clone()))
    });
    cluster
        .until("it is formed", async || {
            cluster_id(&cluster).await.is_ok_and(|id| id == "formed")
        })
        .await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_proposal_to_disagreeing_or_committed_peers() -> anyhow::Result<()> {
    let stranger = MockPeer::start(GREATEST).await?;
    stranger.update(|mock| mock.sees = vec![UNSEEN]);
    let (cluster, _, me) = beside(&stranger).await?;
    let disagree = "found 2 nodes; waiting until they all see each other";
    cluster
        .until("it says so", async || {
            readiness(&cluster).await.contains(disagree)
        })
        .await?;
    stranger.is_met(&cluster, 3).await?;
    assert_eq!(stranger.proposals(), [], "they do not see the same nodes");

    info!("--- it has accepted a formation of others");
    let member = |incarnation| Member {
        incarnation,
        ..Default::default()
    };
    let formation = Formation {
        cluster_id: "theirs".into(),
        members: vec![member(UNSEEN), member(GREATEST)],
        shards: 1,
        epoch: 1,
        ..Default::default()
    };
    stranger.update(|mock| {
        (mock.state, mock.formation, mock.sees) =
            (NodeState::Accepted, Some(formation), vec![me.incarnation])
    });
    let without = "other nodes are bootstrapping without this node";
    cluster
        .until("it says so", async || {
            readiness(&cluster).await.contains(without)
        })
        .await?;
    stranger.is_met(&cluster, 3).await?;
    assert_eq!(
        stranger.proposals(),
        [],
        "it has accepted another formation"
    );
    assert_eq!(cluster_id(&cluster).await?, "");
    // A round of forming takes no longer than this, whatever its peers do.
    tokio::time::timeout(speed::limit(Duration::from_secs(10)), cluster.stop()).await?
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn founder_without_a_first_revision_makes_all_begin_at_zero() -> anyhow::Result<()> {
    let older = MockPeer::start(GREATEST).await?;
    older.update(|mock| (mock.expect, mock.accepts) = (3, true));
    let mut cluster = in_process().nodes(2, 3).configure()?;
    for node in 0..cluster.len() {
        let config = std::fs::read_to_string(cluster.config_file(node))?;
        let with_older = format!("discover: [\"{}\", ", older.address);
        std::fs::write(
            cluster.config_file(node),
            config.replace("discover: [", &with_older),
        )?;
    }
    cluster.start_together(&[0, 1]).await?;
    for node in 0..cluster.len() {
        cluster.ready(node).await?;
        let written = cluster.client(node).set("key", "value").await?;
        assert_eq!(written.version, node as u64 + 1);
    }
    cluster.stop().await
}
