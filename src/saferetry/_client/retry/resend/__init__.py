"""What makes the resend of a write safe where its `txnNumber` alone does not."""
