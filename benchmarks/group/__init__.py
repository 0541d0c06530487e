"""Consumer groups of several processes, whose batches may write the same documents."""
