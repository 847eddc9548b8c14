cluster.name: stack
node.name: node-${TEPUI_TASK_INDEX}
path.data: ${MESOS_SANDBOX}/data
path.logs: ${MESOS_SANDBOX}/logs
network.host: 0.0.0.0
network.publish_host: ${TEPUI_TASK_DNS}
http.port: ${PORT_HTTP}
transport.port: ${PORT_TRANSPORT}
discovery.seed_hosts: [0.${TEPUI_SERVICE_DNS}, 1.${TEPUI_SERVICE_DNS}, 2.${TEPUI_SERVICE_DNS}]
# A node reads this only while its volume is empty, and then prefers to join the cluster that it finds.
cluster.initial_cluster_manager_nodes: [node-0, node-1, node-2]
# Remove this line if the hosts have a vm.max_map_count of at least 262144.
node.store.allow_mmap: false
# The volume's space is kept free however full the host's disk is, so a percentage of that disk would mislead.
cluster.routing.allocation.disk.watermark: { low: 512mb, high: 256mb, flood_stage: 128mb }
