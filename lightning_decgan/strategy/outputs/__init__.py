"""What a run reports: logged values, files, progress and statistics of the gossip."""
