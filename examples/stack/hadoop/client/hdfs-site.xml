<?xml version="1.0"?>
<!-- Settings with which a stream keeps writing while one of three DataNodes is off. -->
<configuration>
  <!-- With three replicas, every new file needs the silent DataNode until it counts as dead. -->
  <property><name>dfs.replication</name><value>2</value></property>
  <!-- The default is a minute. HDFS adds 5 s for each replica of a write. -->
  <property><name>dfs.client.socket-timeout</name><value>10000</value></property>
  <!-- Otherwise an open file, such as a write-ahead log, continues with one replica. So it does with `best-effort`:
       a writer on a half-broken host then keeps the only replica there. -->
  <property><name>dfs.client.block.write.replace-datanode-on-failure.policy</name><value>ALWAYS</value></property>
</configuration>
