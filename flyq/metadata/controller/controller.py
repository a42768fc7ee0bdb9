"""Turn a command into records and a reply, without side effects.

Every broker must get the same result, so a handler depends only on the metadata image, the command and the command's
Raft index (R6). It must not use a clock, randomness, or behaviour that varies between Python or Unicode versions. For
that reason, stored text is ASCII.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any

from flyq.metadata.commands import commands, group_commands, remote_commands, security_commands, transaction_commands
from flyq.metadata.commands.commands import Command
from flyq.metadata.commands.reply import error_reply
from flyq.metadata.controller import (
    backups,
    brokers,
    cluster,
    coordinators,
    group_membership,
    group_offsets,
    group_pauses,
    kafka_groups,
    lost_brokers,
    managed,
    partitions,
    reassignments,
    remote_logs,
    roster,
    security,
    share_groups,
    topics,
    transactions,
)
from flyq.metadata.controller.decision import Decision
from flyq.metadata.controller.transaction_topics import follow_topics
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError

_HANDLERS: Mapping[type[Command], Callable[[MetadataImage, int, Any], Decision]] = MappingProxyType(
    {
        commands.CreateTopic: topics.create_topic,
        commands.DeleteTopic: topics.delete_topic,
        commands.AlterTopicConfigs: topics.alter_topic_configs,
        commands.AddPartitions: topics.add_partitions,
        commands.RegisterBroker: brokers.register_broker,
        commands.FenceBroker: brokers.fence_broker,
        commands.UnfenceBroker: brokers.unfence_broker,
        commands.SetDiskState: brokers.set_disk_state,
        commands.DemoteBroker: brokers.demote_broker,
        commands.MarkSlow: brokers.mark_slow,
        commands.AddBroker: roster.add_broker,
        commands.DrainBroker: roster.drain_broker,
        commands.RemoveBroker: roster.remove_broker,
        commands.AbandonBrokers: lost_brokers.abandon_brokers,
        commands.AdoptEpochs: partitions.adopt_epochs,
        commands.SetFeatureLevel: brokers.set_feature_level,
        commands.AlterIsr: partitions.alter_isr,
        commands.Resign: partitions.resign,
        commands.DropReplica: partitions.drop_replica,
        commands.UncleanRecover: partitions.unclean_recover,
        commands.AcknowledgeLoss: partitions.acknowledge_loss,
        commands.ElectPreferred: partitions.elect_preferred,
        commands.ReassignPartitions: reassignments.reassign_partitions,
        commands.AlterClusterConfigs: cluster.alter_cluster_configs,
        commands.AlterBrokerConfigs: cluster.alter_broker_configs,
        commands.AllocateProducerIds: cluster.allocate_producer_ids,
        commands.BumpProducerEpoch: cluster.bump_producer_epoch,
        commands.AlterManaged: managed.alter_managed,
        commands.RecordBackup: backups.record_backup,
        commands.FreezeTopic: backups.freeze_topic,
        commands.ReplaceTopic: backups.replace_topic,
        commands.ContinueStandby: backups.continue_standby,
        commands.DeleteStandby: backups.delete_standby,
        commands.SkipEpochs: backups.skip_epochs,
        group_commands.CreateOffsetsTopic: coordinators.create_offsets_topic,
        group_commands.SpreadCoordinators: coordinators.spread_coordinators,
        group_commands.JoinGroup: group_membership.join_group,
        group_commands.SetMember: group_membership.set_member,
        group_commands.RemoveMember: group_membership.remove_member,
        group_commands.SetGroup: group_membership.set_group,
        group_commands.DeleteGroup: group_offsets.delete_group,
        group_commands.CommitOffsets: group_offsets.commit_offsets,
        group_commands.ResetOffsets: group_offsets.reset_offsets,
        group_commands.PauseGroup: group_pauses.pause_group,
        group_commands.ResumeGroup: group_pauses.resume_group,
        group_commands.EndPause: group_pauses.end_pause,
        group_commands.StoreStarts: group_pauses.store_starts,
        group_commands.StoreEnds: group_pauses.store_ends,
        group_commands.NameLateMembers: group_pauses.name_late_members,
        group_commands.ExpireOffsets: group_offsets.expire_offsets,
        group_commands.RewindOffsets: group_offsets.rewind_offsets,
        group_commands.CheckpointShares: share_groups.checkpoint_shares,
        group_commands.SetClassicGroup: kafka_groups.set_classic_group,
        group_commands.CommitKafkaOffsets: kafka_groups.commit_kafka_offsets,
        group_commands.DeleteOffsets: kafka_groups.delete_offsets,
        remote_commands.RecordRemoteStore: remote_logs.record_store,
        remote_commands.OpenRemoteLog: remote_logs.open_log,
        remote_commands.AddRemoteObject: remote_logs.add_object,
        remote_commands.RaiseRemoteStart: remote_logs.raise_start,
        remote_commands.SkipRemoteOffsets: remote_logs.skip_offsets,
        remote_commands.DropRemoteLog: remote_logs.drop_log,
        remote_commands.HoldRemoteRemovals: remote_logs.hold_removals,
        security_commands.SwitchSecurity: security.switch_security,
        security_commands.CreateUser: security.create_user,
        security_commands.AlterUser: security.alter_user,
        security_commands.RotatePassword: security.rotate_password,
        security_commands.RevokePreviousPassword: security.revoke_previous_password,
        security_commands.DeleteUser: security.delete_user,
        security_commands.AddRevocations: security.add_revocations,
        security_commands.CreateToken: security.create_token,
        security_commands.AlterToken: security.alter_token,
        security_commands.DeleteToken: security.delete_token,
        security_commands.AlterAcls: security.alter_acls,
        security_commands.AlterQuota: security.alter_quota,
        transaction_commands.ChangeTransactions: transactions.change_transactions,
    }
)


def handle(image: MetadataImage, index: int, command: Command) -> Decision:
    """Return the records and reply for `command`, committed at Raft `index`. A rejected command has no records."""
    try:
        records, reply = _HANDLERS[type(command)](image, index, command)
    except FlyqError as error:
        return (), error_reply(error)
    if len(image.transactions.active) or len(image.transactions.history.markers):
        records += follow_topics(image, index, records)
    return records, reply
