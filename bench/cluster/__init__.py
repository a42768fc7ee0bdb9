"""Three FlyQ brokers: costs per record, pauses with much state, and a comparison with another version."""
